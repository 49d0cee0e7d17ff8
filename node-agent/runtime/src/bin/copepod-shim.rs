//! The shim as a program of its own, for this crate's tests. In a release it is `copepod shim`.

fn main() {
    let arguments: Vec<_> = std::env::args_os().collect();
    // As with the real program, the first argument is the subcommand.
    std::process::exit(copepod_runtime::shim::main(arguments.get(2..).unwrap_or_default(), || ()));
}
