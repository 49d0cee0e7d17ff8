//! The files of the node's identity, and what to do when one is missing or damaged.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use copepod_base::{Durability, lock, replace_file, task};
use copepod_interfaces::AgentError;
use tokio::task::JoinHandle;

pub const MEMBERSHIP: &str = "membership.json";
const KEY: &str = "node.key";

/// The key with which a deleted node joins again. It becomes `node.key` once its certificate is saved.
const NEXT_KEY: &str = "next.key";

const NEW_TOKEN: &str =
    "restart the agent with --server and --token (`copepod token create`); its pods and volumes stay";

pub struct IdentityFiles {
    pub dir: PathBuf,
    /// The newest content of `membership.json` that is not written yet, with the key of its certificate.
    unsaved: Mutex<Option<(Vec<u8>, String)>>,
    /// Held while it is written.
    saving: Mutex<()>,
}

impl IdentityFiles {
    pub fn new(dir: PathBuf) -> Arc<IdentityFiles> {
        Arc::new(IdentityFiles { dir, unsaved: Mutex::default(), saving: Mutex::default() })
    }

    /// Says that `membership.json` is damaged, and the cure. The key is still the node's.
    pub fn damaged_membership(&self, why: &str) -> String {
        format!("{} is damaged ({why}). Delete this file, and {NEW_TOKEN}", self.dir.join(MEMBERSHIP).display())
    }

    fn unusable_key(&self, problem: &str) -> AgentError {
        AgentError::Join(format!(
            "the node's key {} {problem}. Restore it from a copy; or delete the directory {}, and {NEW_TOKEN}",
            self.dir.join(KEY).display(),
            self.dir.display()
        ))
    }

    /// The key of a node that has joined. `is_certified` says whether its certificate is for a key.
    pub fn certified_key(&self, is_certified: impl Fn(&str) -> bool) -> Result<String, AgentError> {
        if let Some(next) = fs::read_to_string(self.dir.join(NEXT_KEY)).ok().filter(|next| is_certified(next)) {
            // An agent ended between the two steps. If this fails, the next one tries again.
            let _ = self.promote_next_key();
            return Ok(next);
        }
        let key = self.read_key()?.ok_or_else(|| self.unusable_key("is missing"))?;
        match is_certified(&key) {
            true => Ok(key),
            false => {
                Err(self
                    .unusable_key(&format!("does not match the certificate in {MEMBERSHIP}: one of them is damaged")))
            }
        }
    }

    /// The key with which a machine joins: the one of an earlier attempt, or a new one.
    pub fn key_for_joining(&self) -> Result<String, AgentError> {
        self.read_key()?.map_or_else(|| self.replace_key(), Ok)
    }

    pub fn replace_key(&self) -> Result<String, AgentError> {
        let path = self.dir.join(KEY);
        create_key(&path).map_err(AgentError::io(path.display().to_string()))
    }

    fn read_key(&self) -> Result<Option<String>, AgentError> {
        match fs::read(self.dir.join(KEY)).map(String::from_utf8) {
            Ok(Ok(pem)) if rcgen::KeyPair::from_pem(&pem).is_ok() => Ok(Some(pem)),
            Ok(_) => Err(self.unusable_key("is damaged: it is not a PEM private key")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(self.unusable_key(&format!("cannot be read: {error}"))),
        }
    }

    /// That of an earlier attempt is used again, because a single-use token may be bound to it.
    pub fn next_key(&self) -> io::Result<String> {
        let path = self.dir.join(NEXT_KEY);
        let earlier = fs::read_to_string(&path).ok().filter(|pem| rcgen::KeyPair::from_pem(pem).is_ok());
        earlier.map_or_else(|| create_key(&path), Ok)
    }

    fn promote_next_key(&self) -> io::Result<()> {
        fs::rename(self.dir.join(NEXT_KEY), self.dir.join(KEY))
    }

    pub fn save_membership(&self, content: &[u8]) -> io::Result<()> {
        replace_file(&self.dir.join(MEMBERSHIP), content, Durability::PowerCuts)
    }

    /// Saves on another thread, since sessions call this. If the certificate is for the next key, that becomes the node's.
    pub fn save_membership_soon(self: &Arc<Self>, content: Vec<u8>, key_pem: String) -> JoinHandle<()> {
        *lock(&self.unsaved) = Some((content, key_pem));
        let files = self.clone();
        task::blocking("identity save", move || {
            let _turn = lock(&files.saving);
            let newest = lock(&files.unsaved).take();
            let Some((content, key_pem)) = newest else { return };
            let is_next = fs::read_to_string(files.dir.join(NEXT_KEY)).is_ok_and(|next| next == key_pem);
            let saved = files.save_membership(&content);
            if let Err(error) = saved.and_then(|()| if is_next { files.promote_next_key() } else { Ok(()) }) {
                tracing::warn!(%error, "failed to save the node's certificate and list of servers");
            }
        })
    }
}

fn create_key(path: &Path) -> io::Result<String> {
    let pem = rcgen::KeyPair::generate().map_err(io::Error::other)?.serialize_pem();
    replace_file(path, pem.as_bytes(), Durability::PowerCuts)?;
    Ok(pem)
}
