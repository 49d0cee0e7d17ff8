//! The code generated from the gRPC contracts is in the repository, so that building Copepod needs neither protoc nor
//! the generator. After a change to a contract, run this test: it generates the code again if it is out of date.

use std::{fs, path::Path};

type HowToMake = fn() -> tonic_prost_build::Builder;

/// The path of a contract, the path of its code (both from the root of the repository), and the generator's settings.
const CONTRACTS: &[(&str, &str, HowToMake)] = &[
    ("proto/copepod/nodes.proto", "proto/src/nodes.rs", || ours().codec_path("crate::codec::Small")),
    ("proto/copepod/peers.proto", "proto/src/peers.rs", ours),
    ("node-agent/runtime/cri/runtime.proto", "node-agent/runtime/src/cri/proto.rs", || {
        // Only tests need the server.
        tonic_prost_build::configure().generate_default_stubs(true).server_mod_attribute(".", "#[cfg(test)]")
    }),
    ("node-agent/devices/plugins.proto", "node-agent/devices/src/proto.rs", || {
        tonic_prost_build::configure().generate_default_stubs(true)
    }),
    ("node-agent/csi/csi.proto", "node-agent/csi/src/proto.rs", || tonic_prost_build::configure().btree_map(".")),
    ("node-agent/csi/registration.proto", "node-agent/csi/src/registration.rs", tonic_prost_build::configure),
    ("node-agent/devices/pod_resources.proto", "node-agent/devices/src/pod_resources/proto.rs", || {
        // Only tests need the client.
        tonic_prost_build::configure().client_mod_attribute(".", "#[cfg(test)]")
    }),
];

fn ours() -> tonic_prost_build::Builder {
    tonic_prost_build::configure().bytes(".")
}

#[test]
#[ignore = "needs protoc"]
fn code_is_what_the_contracts_say() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("this crate stands in a repository");
    let mut stale = Vec::new();
    for (contract, code, builder) in CONTRACTS {
        let contract = root.join(contract);
        let name = contract.file_name().and_then(|name| name.to_str()).expect("contracts have names");
        let out = std::env::temp_dir().join(format!("copepod-{name}-{}", std::process::id()));
        fs::create_dir_all(&out).expect("a directory for what is made");
        let directory = contract.parent().expect("a directory");
        builder().out_dir(&out).compile_protos(&[contract.as_path()], &[directory]).expect("protoc can be run");
        let made = fs::read_dir(&out).expect("the directory").flatten().next().expect("a file was made");
        let made = fs::read_to_string(made.path()).expect("its text");
        fs::remove_dir_all(&out).expect("the directory goes again");
        let about = format!(
            "//! Made from `{name}` by a test of `copepod-proto`, which says when that has changed.\n\n\
             #![cfg_attr(rustfmt, rustfmt::skip)]\n\n"
        );
        let made = about + &made;
        let place = root.join(code);
        if fs::read_to_string(&place).unwrap_or_default() != made {
            fs::write(&place, made).expect("the code can be written");
            stale.push(*code);
        }
    }
    assert!(stale.is_empty(), "the contracts have changed, and these with them; commit both: {stale:?}");
}
