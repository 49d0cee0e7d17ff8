//! Reads the files of a release, from the disk or the web, and checks what can be checked without a cluster.

use std::{
    fs::File,
    io::{self, Cursor, Read},
    path::Path,
};

use copepod_api::decode_text_lossy;
use copepod_binaries::{parse_key, read_build, sha256, verify_signature};
use copepod_transport::proxy::is_loopback;
use copepod_upgrades::{BINARY_BYTES_MAX, ReleaseBinary};
use flate2::read::GzDecoder;

use crate::{
    error::{CliError, CliResult, ErrorContext},
    manifests::download,
    output::with_progress,
};

/// Where archives and packages have the binary and its signature.
const BINARY: &str = "bin/copepod";
const SIGNATURE: &str = "share/copepod/copepod.minisig";

/// A signature has 300 bytes. It is stored in the cluster, with the rollout.
const SIGNATURE_BYTES_MAX: u64 = 8 << 10;
const CHECKSUMS_BYTES_MAX: u64 = 1 << 20;

pub struct ReleaseFile {
    pub name: String,
    pub binary: ReleaseBinary,
    pub bytes: Vec<u8>,
}

pub async fn read_all(names: &[String], checksums: &[String]) -> CliResult<Vec<ReleaseFile>> {
    let mut files = Vec::new();
    for name in names {
        let bytes = with_progress(|| format!("reading {name}"), read(name, BINARY_BYTES_MAX)).await?;
        let checksum = check_sum(name, &bytes, checksums).await?;
        files.push(release_file(name, bytes, checksum).await?);
    }
    Ok(files)
}

/// `checksum` is that of `bytes`, which are a binary or an archive.
async fn release_file(name: &str, bytes: Vec<u8>, checksum: String) -> CliResult<ReleaseFile> {
    let is_binary = bytes.starts_with(b"\x7fELF");
    let (bytes, signature) = match bytes.as_slice() {
        [0x1f, 0x8b, ..] => unpack(&bytes).context(format_args!("{name} is not a complete release archive"))?,
        [b'!', b'<', b'a', b'r', b'c', b'h', b'>', ..] => {
            return Err(CliError::new(format!("{name} is a Debian package"))
                .hint("pass the release's .tar.gz, or install the package and pass /usr/bin/copepod"));
        }
        _ => (bytes, signature_beside(name).await),
    };
    let build = read_build(&mut Cursor::new(&bytes)).map_err(|what| CliError::new(format!("{name} {what}")))?;
    let (sha256, size) = (if is_binary { checksum } else { sha256(&bytes[..]).context(name)? }, bytes.len() as u64);
    let signature = signature.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    Ok(ReleaseFile { name: name.to_owned(), binary: ReleaseBinary { build, sha256, size, signature }, bytes })
}

/// The Linux binary for an architecture. `place` is the directory or URL of a release's files, or one of these files.
///
/// SHA256SUMS has to list the file, and with a `key` it has to be signed. Only a local file may come without either.
pub async fn read_verified(place: &str, architecture: &str, key: Option<&str>) -> CliResult<ReleaseFile> {
    let is_local_file = !download::is_address(place) && Path::new(place).is_file();
    let (directory, named) = match is_local_file || place.ends_with(".tar.gz") {
        true => directory_and_file(place),
        false => (&*format!("{}/", place.trim_end_matches('/')), ""),
    };
    let mut checksums = Vec::new();
    let mut file = named.to_owned();
    if !is_local_file || key.is_some() {
        let sums = checksums_of_release(directory, key).await?;
        if file.is_empty() {
            file = archive_for(&sums, architecture).context(format_args!("{directory}SHA256SUMS"))?.to_owned();
        }
        checksums = listed(&sums, &file);
        if checksums.is_empty() {
            return Err(CliError::new(format!("{directory}SHA256SUMS does not list {file}")));
        }
    }
    let name = format!("{directory}{file}");
    let bytes = with_progress(|| format!("reading {name}"), read(&name, BINARY_BYTES_MAX)).await?;
    let checksum = match checksums.is_empty() {
        true => check_sum(&name, &bytes, &[]).await?,
        false => compare(&name, &bytes, &checksums, "SHA256SUMS")?,
    };
    let file = release_file(&name, bytes, checksum).await?;
    match &file.binary.build.architecture {
        other if other != architecture => Err(CliError::new(format!("{name} is for {other}, not {architecture}"))),
        _ => Ok(file),
    }
}

async fn checksums_of_release(directory: &str, key: Option<&str>) -> CliResult<String> {
    let name = format!("{directory}SHA256SUMS");
    let host = name.parse::<http::Uri>().ok().and_then(|url| url.host().map(str::to_owned)).unwrap_or_default();
    if key.is_none() && name.starts_with("http://") && !is_loopback(host.trim_matches(['[', ']'])) {
        return Err(CliError::new(format!("{directory} is not encrypted, and no key is known for its signature"))
            .hint("use HTTPS, or set COPEPOD_RELEASE_KEY to the release's minisign public key"));
    }
    let sums = read(&name, CHECKSUMS_BYTES_MAX).await?;
    match key {
        Some(key) => {
            let key = parse_key(key).context("COPEPOD_RELEASE_KEY")?;
            let signature = read(&format!("{name}.minisig"), SIGNATURE_BYTES_MAX).await?;
            verify_signature(std::slice::from_ref(&key), &String::from_utf8_lossy(&signature), &sums[..])
                .map_err(|_| CliError::new(format!("{name} has no valid signature of the key {key}")))?;
        }
        None => eprintln!("warning: no signature is checked, as COPEPOD_RELEASE_KEY is not set"),
    }
    Ok(decode_text_lossy(&sums).into_owned())
}

/// The one `copepod_VERSION_ARCHITECTURE.tar.gz`. Archives for other systems have those in their names too.
fn archive_for<'a>(sums: &'a str, architecture: &str) -> Result<&'a str, String> {
    let ending = format!("_{architecture}.tar.gz");
    let version = |name: &'a str| name.strip_prefix("copepod_")?.strip_suffix(&ending);
    let names = entries(sums).map(|(_, name)| name).filter(|name| version(name).is_some_and(|it| !it.contains('_')));
    match names.collect::<Vec<_>>()[..] {
        [name] => Ok(name),
        [] => Err(format!("it lists no archive for Linux on {architecture}")),
        ref several => Err(format!("it lists several versions; name one of {}", several.join(", "))),
    }
}

fn directory_and_file(name: &str) -> (&str, &str) {
    name.split_at(name.rfind(std::path::is_separator).map_or(0, |slash| slash + 1))
}

async fn read(name: &str, n_bytes_max: u64) -> CliResult<Vec<u8>> {
    match download::is_address(name) {
        true => download::read(name, n_bytes_max as usize).await,
        false => File::open(name).and_then(|file| read_bounded(file, n_bytes_max)).context(name),
    }
}

fn read_bounded(content: impl Read, n_bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    match content.take(n_bytes_max + 1).read_to_end(&mut bytes)? as u64 > n_bytes_max {
        true => Err(io::Error::other(format!("it is larger than {n_bytes_max} bytes"))),
        false => Ok(bytes),
    }
}

/// Returns the file's SHA-256.
async fn check_sum(name: &str, bytes: &[u8], given: &[String]) -> CliResult<String> {
    if given.is_empty() && name.starts_with("http://") {
        // SHA256SUMS would come the same way.
        return Err(
            CliError::new(format!("{name} is not encrypted")).hint("pass its checksum with --sha256, or use HTTPS")
        );
    }
    let (directory, file) = directory_and_file(name);
    let (expected, source) = match given {
        [] => {
            let sums = read(&format!("{directory}SHA256SUMS"), CHECKSUMS_BYTES_MAX).await.unwrap_or_default();
            (listed(&decode_text_lossy(&sums), file), "SHA256SUMS")
        }
        given => (given.to_vec(), "--sha256"),
    };
    compare(name, bytes, &expected, source)
}

/// Returns the file's SHA-256.
fn compare(name: &str, bytes: &[u8], expected: &[String], source: &str) -> CliResult<String> {
    let actual = sha256(bytes).context(name)?;
    if expected.is_empty() {
        eprintln!(
            "warning: neither --sha256 nor a SHA256SUMS beside it has a checksum for {name}; its SHA-256 is {actual}"
        );
    } else if !expected.iter().any(|sum| sum.trim().eq_ignore_ascii_case(&actual)) {
        return Err(
            CliError::new(format!("{name} does not match {source}: its SHA-256 is {actual}")).hint("download it again")
        );
    }
    Ok(actual)
}

/// The checksums that the output of sha256sum(1) has for a file.
fn listed(sums: &str, file: &str) -> Vec<String> {
    entries(sums).filter(|(_, name)| *name == file).map(|(sum, _)| sum.to_owned()).collect()
}

/// Checksums and names.
fn entries(sums: &str) -> impl Iterator<Item = (&str, &str)> {
    let lines = sums.lines().filter_map(|line| line.split_once(' '));
    lines.map(|(sum, name)| (sum, name.trim().trim_start_matches('*').trim_start_matches("./")))
}

/// A machine that requires a signature says so if there is none.
async fn signature_beside(name: &str) -> Option<Vec<u8>> {
    match (read(&format!("{name}.minisig"), SIGNATURE_BYTES_MAX).await, name.strip_suffix(BINARY)) {
        (Err(_), Some(prefix)) => read(&format!("{prefix}{SIGNATURE}"), SIGNATURE_BYTES_MAX).await.ok(),
        (signature, _) => signature.ok(),
    }
}

/// The binary in an archive, and its signature.
fn unpack(archive: &[u8]) -> io::Result<(Vec<u8>, Option<Vec<u8>>)> {
    let (mut binary, mut signature) = (None, None);
    let mut archive = tar::Archive::new(GzDecoder::new(archive));
    for entry in archive.entries()? {
        let entry = entry?;
        let path = entry.path()?.into_owned();
        if path.ends_with(Path::new(BINARY)) {
            binary = Some(read_bounded(entry, BINARY_BYTES_MAX)?);
        } else if path.ends_with(Path::new(SIGNATURE)) {
            signature = Some(read_bounded(entry, SIGNATURE_BYTES_MAX)?);
        }
    }
    // gzip's own checksum is at the end.
    io::copy(&mut archive.into_inner(), &mut io::sink())?;
    Ok((binary.ok_or_else(|| io::Error::other(format!("it has no usr/{BINARY}")))?, signature))
}

#[cfg(test)]
mod tests {
    use flate2::{Compression, write::GzEncoder};

    use super::*;

    #[test]
    fn an_archive_gives_its_binary_and_signature_only_if_it_is_whole() {
        let mut builder = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
        for path in [BINARY, SIGNATURE, "share/bash-completion/completions/copepod"] {
            let mut header = tar::Header::new_gnu();
            header.set_size(path.len() as u64);
            builder.append_data(&mut header, format!("usr/{path}"), path.as_bytes()).unwrap();
        }
        let archive = builder.into_inner().unwrap().finish().unwrap();
        assert_eq!(unpack(&archive).unwrap(), (BINARY.into(), Some(SIGNATURE.into())));
        assert!((0..archive.len()).all(|length| unpack(&archive[..length]).is_err()));
    }

    #[test]
    fn the_archive_for_a_machine_is_the_one_for_linux() {
        let sums = "0  copepod_1.0_arm64.deb\n1  copepod_1.0_macos_arm64.tar.gz\n2  copepod_1.0_arm64.tar.gz\n";
        assert_eq!(archive_for(sums, "arm64"), Ok("copepod_1.0_arm64.tar.gz"));
        assert!(archive_for(sums, "amd64").unwrap_err().contains("no archive"));
        assert!(archive_for(&format!("{sums}3  copepod_1.1_arm64.tar.gz"), "arm64").unwrap_err().contains("several"));
    }

    #[tokio::test]
    async fn a_release_that_cannot_be_verified_is_refused() {
        const KEY: &str = "RWQAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";
        let directory = tempfile::tempdir().unwrap();
        let place = directory.path().to_str().unwrap();
        let write = |name: &str, text: &str| std::fs::write(directory.path().join(name), text).unwrap();
        let refusal = async |key| read_verified(place, "amd64", key).await.err().unwrap().message;
        write("copepod_1.0_amd64.tar.gz", "a");
        assert!(refusal(None).await.contains("SHA256SUMS"));
        write("SHA256SUMS", "00  copepod_1.0_amd64.tar.gz\n");
        assert!(refusal(None).await.contains("does not match SHA256SUMS"));
        assert!(refusal(Some(KEY)).await.contains("SHA256SUMS.minisig"));
        write("SHA256SUMS.minisig", "nonsense");
        assert!(refusal(Some(KEY)).await.contains("no valid signature"));
    }

    #[tokio::test]
    async fn a_checksum_that_is_given_or_listed_has_to_match() {
        let directory = tempfile::tempdir().unwrap();
        let (name, sum) = (format!("{}/a.tar.gz", directory.path().display()), sha256(&b"a"[..]).unwrap());
        let sums = format!("\u{feff}{} *./a.tar.gz\r\n00  b.tar.gz\r\n", sum.to_uppercase());
        std::fs::write(directory.path().join("SHA256SUMS"), sums).unwrap();
        assert!(check_sum(&name, b"a", &[]).await.is_ok());
        assert!(check_sum(&name, b"b", &[]).await.unwrap_err().message.contains("does not match SHA256SUMS"));
        assert!(check_sum(&name, b"a", &["00".to_owned()]).await.unwrap_err().message.contains("--sha256"));
        assert!(check_sum("http://127.0.0.1:1/a", b"a", &[]).await.unwrap_err().message.contains("not encrypted"));
    }
}
