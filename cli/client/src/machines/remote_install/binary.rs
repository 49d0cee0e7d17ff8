//! Chooses the Linux binary for a machine, and copies it there.

use std::io::Cursor;

use copepod_api::shell_word;
use copepod_binaries::{read_build, sha256};
use copepod_upgrades::BINARY_BYTES_MAX;

use super::shell::RootShell;
use crate::{
    error::{CliError, CliResult, ErrorContext},
    os::limited_input,
    output::plain,
    verbs::release_files,
};

/// Where the files of this build's release are published, and the minisign key that signs them. `.ci/release` sets both.
const BUILT_IN_URL: Option<&str> = option_env!("COPEPOD_RELEASE_URL");
const BUILT_IN_KEY: Option<&str> = option_env!("COPEPOD_RELEASE_KEY");

/// Where the temporary copy may go. Hardened machines mount some of these with `noexec`.
const STAGING_PLACES: [&str; 4] = ["/var/lib", "/root", "/run", "/tmp"];

/// Returns the path of a temporary copy that runs on the machine. `copepod install` gives it its place.
pub async fn bring(shell: &mut RootShell, architecture: &str, release: Option<&str>) -> CliResult<String> {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let built_in = |value: Option<&str>| value.filter(|value| !value.is_empty()).map(str::to_owned);
    let named = release.map(str::to_owned).or_else(|| variable("COPEPOD_RELEASE_URL"));
    let key = variable("COPEPOD_RELEASE_KEY").or_else(|| built_in(BUILT_IN_KEY));
    let path = create_staging_directory(shell).await? + "/copepod";
    let mut lack = format!("this build has no binary for Linux on {architecture}, and knows no release");
    if named.is_none()
        && let Some(own) = own_binary(architecture)?
    {
        if copy(shell, "this binary", &own, &path).await? {
            return Ok(path);
        }
        lack = format!(
            "this binary does not start on {}; if it is dynamically linked, it may need other libraries",
            shell.destination
        );
    }
    let hint = format!(
        "build the static binary with `./build {architecture}` in Copepod's source directory on Linux, and pass \
         `--release target/static/{architecture}/copepod`; --release also takes a release's directory, URL or archive"
    );
    let place = named.or_else(|| built_in(BUILT_IN_URL)).ok_or_else(|| CliError::new(lack).hint(&hint))?;
    let file = release_files::read_verified(&place, architecture, key.as_deref()).await?;
    match copy(shell, &file.name, &file.bytes, &path).await? {
        true => Ok(path),
        false => Err(CliError::new(format!("{} does not run on {}", file.name, shell.destination)).hint(hint)),
    }
}

/// Creates a directory in which a binary can run. It is removed when the shell ends, also by a broken connection.
async fn create_staging_directory(shell: &mut RootShell) -> CliResult<String> {
    shell.output("staging=; trap 'rm -rf \"$staging\"' EXIT && trap exit HUP INT PIPE TERM").await?;

    for place in STAGING_PLACES {
        let create = format!("staging=$(mktemp -d {place}/copepod-install.XXXXXX) && echo \"$staging\"");
        let directory = shell.output(&create).await?;
        let trial = shell_word(&format!("{directory}/trial"));
        shell.output(&format!("echo '#!/bin/sh' >{trial} && chmod 700 {trial}")).await?;
        if shell.run(&format!("{trial} 2>/dev/null")).await?.is_some() {
            return Ok(directory);
        }

        shell.output("rm -rf \"$staging\"").await?;
        eprintln!("warning: {} runs no binaries from {place}, which may be mounted with noexec", shell.destination);
    }

    Err(CliError::new(format!("{} has no directory in which the binary can run", shell.destination))
        .hint("mount /var/lib without noexec, or install the Copepod package there first"))
}

/// `None` if this program is for another system or architecture.
fn own_binary(architecture: &str) -> CliResult<Option<Vec<u8>>> {
    let path = std::env::current_exe().context("failed to find the copepod binary")?;
    let bytes = limited_input::read_file(&path, BINARY_BYTES_MAX as usize).context(path.display())?;
    let fits = read_build(&mut Cursor::new(&bytes)).is_ok_and(|build| build.architecture == architecture);
    Ok(fits.then_some(bytes))
}

/// Whether the copy runs.
async fn copy(shell: &mut RootShell, name: &str, bytes: &[u8], path: &str) -> CliResult<bool> {
    let expected = sha256(bytes).context(name)?;
    shell.upload(bytes, path).await?;
    let path = shell_word(path);
    if !shell.output(&format!("sha256sum {path}")).await?.starts_with(&expected) {
        return Err(CliError::new(format!("the binary was damaged on its way to {}", shell.destination)));
    }
    let Some(version) = shell.run(&format!("chmod 755 {path} && {path} --version")).await? else { return Ok(false) };
    println!("{}: copied {name} ({}), SHA-256 {expected}", shell.destination, plain(&version));
    Ok(true)
}
