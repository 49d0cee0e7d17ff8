//! Links the binary to a fixed address.
//!
//! A position-independent binary has its pointer tables relocated at each start, so each process holds a private copy
//! of them: one and a half megabytes in each shim, and there is one shim per pod. Kubernetes' own programs are linked
//! at a fixed address as well. Heap, stack and libraries are still randomised.
//!
//! Functions with identical instructions are folded into one, so every agent and shim maps less code. `rust-lld` does
//! this, which is the linker of rustup's toolchains on x86-64. The Rust packages of distributions use GNU ld, which cannot.
//!
//! The commit is stamped into this crate alone, so that a commit recompiles no other.

use std::{env, fs, path::Path, process::Command};

const FOLD_FUNCTIONS: &str = "-Wl,--icf=all";

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    // "debug" or "release": `copepod bench` says of which build its figures are.
    println!("cargo:rustc-env=BUILD_PROFILE={}", env::var("PROFILE").unwrap_or_default());
    println!("cargo:rustc-env=BUILD_COMMIT={}", commit().unwrap_or_else(|| "unknown".to_owned()));
    if env::var("CARGO_CFG_TARGET_OS").is_ok_and(|system| system != "linux") {
        return;
    }
    println!("cargo:rustc-link-arg-bins=-no-pie");
    let target = env::var("TARGET").unwrap_or_default();
    if target == "x86_64-unknown-linux-gnu" && linker_accepts(FOLD_FUNCTIONS, &target) {
        println!("cargo:rustc-link-arg-bins={FOLD_FUNCTIONS}");
    }
}

/// From `COPEPOD_COMMIT`, or else from git if the workspace is a checkout.
fn commit() -> Option<String> {
    println!("cargo:rerun-if-env-changed=COPEPOD_COMMIT");
    let git = |arguments: &[&str]| {
        let output = Command::new("git").args(["--git-dir", "../.git"]).args(arguments).output().ok()?;
        String::from_utf8(output.stdout).ok().filter(|_| output.status.success())
    };
    let commit = env::var("COPEPOD_COMMIT").ok().or_else(|| {
        // The reflog grows whenever HEAD moves. A file that does not exist would count as changed in every build.
        let reflog = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
        if Path::new(reflog.trim()).exists() {
            println!("cargo:rerun-if-changed={}", reflog.trim());
        }
        git(&["rev-parse", "HEAD"])
    })?;
    Some(commit.chars().filter(char::is_ascii_alphanumeric).take(8).collect())
        .filter(|commit: &String| !commit.is_empty())
}

/// Whether an empty program can be linked with this argument, by the compiler and the linker that the binary gets.
fn linker_accepts(argument: &str, target: &str) -> bool {
    let directory = env::var_os("OUT_DIR").unwrap_or_default();
    let source = Path::new(&directory).join("empty.rs");
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();

    let mut rustc = Command::new(env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()));
    rustc.arg(&source).args(["--target", target, "--out-dir"]).arg(&directory);
    rustc.args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
    rustc.args(flags.split('\x1f').filter(|flag| !flag.is_empty())).arg(format!("-Clink-arg={argument}"));

    fs::write(&source, "fn main() {}").and_then(|()| rustc.output()).is_ok_and(|linked| linked.status.success())
}
