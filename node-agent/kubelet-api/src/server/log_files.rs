//! `/logs/`: the files in the machine's /var/log, as the kubelet serves them.
//!
//! Pods that mount the directory can create links in it. So links are resolved within the directory, and what was found
//! is opened without following any more. Otherwise, everybody who may read logs could read every file of the machine.

use std::{
    fs::{self, File},
    io,
    os::fd::{AsFd, AsRawFd},
    path::{Path, PathBuf},
};

use copepod_api::{Status, percent_encoding::encode};
use copepod_base::task;
use futures::TryStreamExt;
use http::{HeaderValue, Response, StatusCode, header::LOCATION};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use tokio_util::io::ReaderStream;

use super::{KubeletResponseBody, request::KubeletRequest, typed};

pub async fn answer(root: &Path, kubelet_request: &KubeletRequest) -> Result<Response<KubeletResponseBody>, Status> {
    let wanted: PathBuf = kubelet_request.path.iter().skip(1).collect();
    let root = root.to_owned();
    let found = task::blocking("log search", move || find(&root, &wanted)).await.map_err(Status::internal)?;
    let found = found.map_err(|error| match error.kind() {
        io::ErrorKind::PermissionDenied => Status::new(403, "Forbidden", "the path is outside the log directory"),
        _ => Status::new(404, "NotFound", "404 page not found"),
    })?;
    match found {
        // The relative links of the listing only work if the path ends in a slash.
        Found::Directory(_) if !kubelet_request.is_directory => {
            let name = kubelet_request.path.last().map(|name| format!("{}/", encode(name))).unwrap_or_default();
            let mut response = typed("text/plain; charset=utf-8", "");
            *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
            response.headers_mut().insert(LOCATION, HeaderValue::try_from(name).map_err(Status::internal)?);
            Ok(response)
        }
        Found::Directory(names) => Ok(typed("text/html; charset=utf-8", listing(&names))),
        Found::File(file) => {
            let pieces = ReaderStream::new(tokio::fs::File::from_std(file)).map_ok(Frame::data);
            let mut response = typed("text/plain; charset=utf-8", "");
            *response.body_mut() = StreamBody::new(pieces).boxed_unsync();
            Ok(response)
        }
    }
}

enum Found {
    File(File),
    /// The names in it. Those of directories end in a slash.
    Directory(Vec<String>),
}

fn find(root: &Path, wanted: &Path) -> io::Result<Found> {
    let root = root.canonicalize()?;
    let path = root.join(wanted).canonicalize()?;
    let below = path.strip_prefix(&root).map_err(|_| io::Error::from(io::ErrorKind::PermissionDenied))?;
    let below = if below.as_os_str().is_empty() { Path::new(".") } else { below };
    // Non-blocking, because opening a pipe would wait for its writer.
    let how = OpenHow::new()
        .flags(OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
    let file = File::from(openat2(File::open(&root)?.as_fd(), below, how)?);
    let kind = file.metadata()?;
    if kind.is_dir() {
        // Through the open descriptor: the path may lead elsewhere by now.
        let mut names: Vec<String> = fs::read_dir(format!("/proc/self/fd/{}", file.as_raw_fd()))?
            .flatten()
            .filter_map(|entry| {
                let name = entry.file_name().into_string().ok()?;
                Some(if entry.path().is_dir() { format!("{name}/") } else { name })
            })
            .collect();
        names.sort();
        return Ok(Found::Directory(names));
    }
    if kind.is_file() { Ok(Found::File(file)) } else { Err(io::ErrorKind::NotFound.into()) }
}

fn listing(names: &[String]) -> String {
    let plain = |name: &str| name.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&#34;");
    let link = |name: &String| {
        let (bare, end) = name.strip_suffix('/').map_or((name.as_str(), ""), |bare| (bare, "/"));
        format!("<a href=\"{}{end}\">{}</a>\n", encode(bare), plain(name))
    };
    format!("<!doctype html>\n<pre>\n{}</pre>\n", names.iter().map(link).collect::<String>())
}

#[cfg(test)]
mod tests {
    use std::{io::Read, os::unix::fs::symlink};

    use super::*;

    #[test]
    fn links_are_followed_within_the_directory_and_no_further() {
        let dir = tempfile::tempdir().unwrap();
        let (root, secret) = (dir.path().join("log"), dir.path().join("secret"));
        fs::create_dir_all(root.join("pods")).unwrap();
        fs::write(&secret, "secret").unwrap();
        fs::write(root.join("pods/0.log"), "words").unwrap();
        symlink(root.join("pods/0.log"), root.join("a.log")).unwrap();
        symlink(&secret, root.join("b.log")).unwrap();
        symlink("..", root.join("up")).unwrap();
        let read = |name: &str| match find(&root, Path::new(name)) {
            Ok(Found::File(mut file)) => {
                let mut text = String::new();
                file.read_to_string(&mut text).map(|_| text).map_err(|error| error.kind())
            }
            Ok(Found::Directory(names)) => Ok(names.join(" ")),
            Err(error) => Err(error.kind()),
        };
        assert_eq!(read("a.log").unwrap(), "words");
        assert_eq!(read("").unwrap(), "a.log b.log pods/ up/");
        assert_eq!(read("pods").unwrap(), "0.log");
        for outside in ["b.log", "up", "up/secret", "../secret"] {
            assert_eq!(read(outside).unwrap_err(), io::ErrorKind::PermissionDenied, "{outside}");
        }
        assert_eq!(read("none").unwrap_err(), io::ErrorKind::NotFound);
    }

    #[test]
    fn names_are_shown_and_do_nothing() {
        let page = listing(&["<b>\"&".to_owned(), "pods/".to_owned()]);
        assert!(page.contains(r#"<a href="%3Cb%3E%22%26">&lt;b&gt;&#34;&amp;</a>"#), "{page}");
        assert!(page.contains(r#"<a href="pods/">pods/</a>"#), "{page}");
    }
}
