//! Fuzz targets for the pure crates, most of which run in the leader, and for the parsers that face the network.
//! No input may make one of them panic.
//!
//! A target is a function of bytes. Readers take the bytes as they are. The other targets take them as a series of
//! choices (`input`), from which they generate CEL expressions or changes to valid objects, so that inputs get past
//! the parsers. The tests of this crate run every target on seeded bytes; `fuzz/run` lets libFuzzer choose them.

mod cel;
mod cluster;
mod compose;
mod controllers;
mod input;
mod layer_delta;
mod libfuzzer;
mod mutation;
mod network;
mod observers;
mod panics;
mod readers;
mod scalars;
mod scenes;
#[cfg(test)]
mod tests;
mod transact;

use input::FuzzInput;
pub use libfuzzer::FuzzSession;

struct FuzzTarget {
    name: &'static str,
    run: fn(&mut FuzzInput<'_>),
    /// Valid inputs to start from, if the target takes its bytes as they are.
    examples: &'static [&'static [u8]],
}

const TARGETS: &[FuzzTarget] = &[
    cel::TARGET,
    transact::TARGET,
    controllers::TARGET,
    compose::TARGET,
    readers::JSON,
    readers::YAML,
    readers::SELECTORS,
    readers::QUANTITIES,
    readers::PATCHES,
    readers::PROTOBUF,
    readers::CERTIFICATES,
    layer_delta::TARGET,
    network::http1::TARGET,
    network::proxy_header::TARGET,
    network::dns::TARGET,
    network::spdy::TARGET,
];
