//! `build`, and the architecture of built images.

use super::{lifecycle::deployment_with, *};

fn pushed(image: &str, digit: &str) -> Value {
    let name = copepod_api::pushed_images::key_of("", image).unwrap().name().to_owned();
    json!({"kind": "PushedImage", "metadata": {"name": name}, "spec": {"manifest": format!("sha256:{}", digit.repeat(64))}})
}

#[test]
fn the_keys_of_a_build_reach_the_builder_without_a_warning() {
    let all = web(
        "build: {extra_hosts: {db: '[::1]'}, shm_size: 1mb, ulimits: {memlock: -1}, tags: [b], platforms: [linux/arm64], \
         cache_from: ['a:1', 'type=local,src=cache'], cache_to: [type=inline], privileged: true}",
        "",
    );

    let build = &all["builds"][0];
    assert_eq!(build["flags"], json!(["--add-host=db:::1", "--shm-size=1048576", "--ulimit=memlock=-1:-1"]), "{all}");
    assert_eq!(build["caches"], json!([["type=registry,ref=a:1", "type=local,src=/shop/cache"], ["type=inline"]]));
    assert_eq!((&build["architectures"], &all["warnings"]), (&json!(["arm64"]), &json!([])));
}

#[test]
fn a_service_is_built_as_a_context_even_if_it_is_not_enabled() {
    for (keys, is_deployed) in [("", true), ("profiles: [tools]", false)] {
        let lib = format!("  lib: {{build: lib, {keys}}}");
        let all = web("build: {additional_contexts: {base: 'service:lib'}}", &lib);

        assert_eq!(all["builds"][0]["contexts"], json!({"base": "docker-image://shop-lib"}), "{all}");
        assert_eq!(all["builds"][1]["isDeployed"], is_deployed, "{all}");
    }

    let all = web("build: {additional_contexts: {base: 'service:lib'}}", "");
    assert!(all["errors"][0].as_str().unwrap().ends_with("service lib is not defined"), "{all}");
}

#[test]
fn a_pushed_image_selects_its_architecture_without_restarting_an_unchanged_service() {
    let convert = |architecture: Option<&str>, live: &[Value]| {
        let metadata = ImageMetadata { architecture: architecture.map(str::to_owned), ..ImageMetadata::default() };
        deployment_with([("web".to_owned(), Ok(metadata))].into(), live, "image: web")
    };
    let selected =
        |deployment: Value| deployment["spec"]["template"]["spec"]["nodeSelector"]["kubernetes.io/arch"].clone();
    let running = |architecture: Option<&str>| {
        let mut deployment = convert(architecture, &[pushed("web", "1")]);
        let pin = copepod_api::pushed_images::pinned("web", &format!("sha256:{}", "1".repeat(64)));
        deployment["spec"]["template"]["spec"]["containers"][0]["image"] = json!(pin);
        deployment
    };

    for (live, expected) in [
        (vec![], None),
        (vec![pushed("web", "1")], Some("arm64")),
        (vec![pushed("web", "1"), running(None)], None),
        (vec![pushed("web", "2"), running(None)], Some("arm64")),
        (vec![pushed("web", "1"), running(Some("amd64"))], Some("amd64")),
        (vec![pushed("web", "2"), running(Some("amd64"))], Some("arm64")),
        (vec![running(Some("amd64"))], None),
    ] {
        assert_eq!(selected(convert(Some("arm64"), &live)), json!(expected), "{live:?}");
    }

    let all = converted_in(&[running(Some("amd64"))], "services: {web: {image: web, build: .}, new: {build: new}}");
    assert_eq!([&all["builds"][0]["previous"], &all["builds"][1]["previous"]], ["amd64", "amd64"], "{all}");
}
