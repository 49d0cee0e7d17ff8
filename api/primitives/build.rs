//! Stops a build for Linux if libseccomp is missing, which the linker would report only at the very end.
//!
//! This crate does not use the library. But Cargo starts with the crates that most others depend on, so it runs this
//! script early, and that of the runtime or of the binary only after most of the build.

#![expect(clippy::disallowed_methods, reason = "the crate is pure, but its build script examines the machine")]

use std::{env, path::Path, process::Command};

fn main() {
    println!("cargo:rerun-if-changed=build.rs");

    // When cross-compiling, only the linker knows where the libraries are.
    let is_native = env::var("HOST") == env::var("TARGET") && env::var_os("LIBSECCOMP_LIB_PATH").is_none();
    let is_linux = env::var("CARGO_CFG_TARGET_OS").is_ok_and(|system| system == "linux");
    if is_native && is_linux && !has_seccomp() {
        println!(
            "cargo::error=libseccomp is missing. Debian, Ubuntu: apt-get install libseccomp-dev; Fedora, Alma: dnf install \
             libseccomp-devel"
        );
    }
}

/// Returns whether a program can be linked with libseccomp. A C compiler exists, because it has linked this script.
fn has_seccomp() -> bool {
    let probe = Path::new(&env::var_os("OUT_DIR").unwrap_or_default()).join("probe.so");
    let linked =
        Command::new("cc").arg("-shared").arg("-o").arg(probe).args(["-x", "c", "/dev/null", "-lseccomp"]).output();
    linked.is_ok_and(|linked| linked.status.success())
}
