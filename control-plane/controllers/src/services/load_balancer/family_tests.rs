//! Addresses from pools for Services with IPv6.

use serde_json::{Value, json};

use super::tests::{add_pool, add_service, settled, why, world};
use crate::fixture::ControllerFixture;

const BOTH: &[&str] = &["IPv4", "IPv6"];

fn set_families(world: &mut ControllerFixture, name: &str, families: &[&str]) {
    world.edit(&format!("services default/{name}"), |service| service["spec"]["ipFamilies"] = json!(families));
}

fn add(world: &mut ControllerFixture, name: &str, port: i32, families: &[&str], annotations: Value) {
    world.wait(1);
    add_service(world, name, port, annotations);
    set_families(world, name, families);
}

fn set_addresses(world: &mut ControllerFixture, addresses: Value) {
    world.edit("addresspools.copepod.io home", |pool| pool["spec"]["addresses"] = addresses);
}

#[test]
fn a_service_gets_one_address_of_each_family_in_its_order() {
    let mut world = world(1, &[]);
    add_pool(&mut world, "four", json!({"addresses": ["192.0.2.240/28"]}));
    add_pool(&mut world, "six", json!({"addresses": ["2001:db8::/64"]}));
    for (name, families) in [("a", BOTH), ("b", &["IPv6"]), ("c", &["IPv4"]), ("d", &["IPv6", "IPv4"])] {
        add(&mut world, name, 80, families, json!({}));
    }
    let expected = "a 192.0.2.240,2001:db8::1 n1\nb 2001:db8::2 n1\nc 192.0.2.241 n1\nd 2001:db8::3,192.0.2.242 n1";
    assert_eq!(settled(&mut world), expected);
    assert_eq!(why(&world, "a"), "node n1 announces 192.0.2.240, 2001:db8::1");
}

#[test]
fn a_family_comes_and_goes_and_the_other_address_stays() {
    let mut world = world(1, &[]);
    add_pool(&mut world, "home", json!({"addresses": ["192.0.2.240/28"]}));
    add(&mut world, "gone", 80, &["IPv4"], json!({}));
    add(&mut world, "a", 80, BOTH, json!({}));
    add(&mut world, "b", 80, BOTH, json!({}));
    settled(&mut world);
    world.delete("services default/gone");
    assert_eq!(settled(&mut world), "a 192.0.2.241 n1\nb 192.0.2.242 n1");
    assert_eq!(why(&world, "b"), "node n1 announces 192.0.2.242");

    set_addresses(&mut world, json!(["192.0.2.240/28", "2001:db8::7"]));
    assert_eq!(settled(&mut world), "a 192.0.2.241,2001:db8::7 n1\nb 192.0.2.242 n1");
    assert!(why(&world, "b").contains("AddressPool home has no free IPv6 address"), "{}", why(&world, "b"));

    set_families(&mut world, "a", &["IPv4"]);
    assert_eq!(settled(&mut world), "a 192.0.2.241 n1\nb 192.0.2.242,2001:db8::7 n1");
}

#[test]
fn a_pool_of_the_other_family_is_not_used() {
    let mut world = world(1, &[]);
    add_pool(&mut world, "home", json!({"addresses": ["2001:db8::/64"]}));
    add(&mut world, "any", 80, &["IPv4"], json!({}));
    add(&mut world, "named", 81, &["IPv4"], json!({"copepod.io/address-pool": "home"}));
    assert_eq!(settled(&mut world), "any 192.0.2.1 -\nnamed  -");
    assert_eq!(why(&world, "named"), "AddressPool home has no IPv4 addresses; add some, or change spec.ipFamilies");
}

#[test]
fn requested_addresses_are_the_only_ones() {
    let mut world = world(1, &[]);
    add_pool(&mut world, "home", json!({"addresses": ["192.0.2.240/28", "2001:db8::/64"]}));
    add(&mut world, "both", 80, BOTH, json!({"metallb.io/loadBalancerIPs": "2001:DB8:0::50, 192.0.2.250"}));
    add(&mut world, "one", 80, BOTH, json!({"metallb.io/loadBalancerIPs": "2001:db8::51"}));
    assert_eq!(settled(&mut world), "both 2001:db8::50,192.0.2.250 n1\none 2001:db8::51 n1");
}

#[test]
fn one_node_announces_all_that_services_share() {
    let mut world = world(3, &[]);
    add_pool(&mut world, "home", json!({"addresses": ["192.0.2.240/28", "2001:db8::/64"]}));
    let shared = json!({"copepod.io/shared-address": "mail"});
    add(&mut world, "four", 25, &["IPv4"], shared.clone());
    add(&mut world, "six", 143, &["IPv6"], shared.clone());
    let nodes = |listing: String| listing.lines().map(|line| line[line.len() - 2..].to_owned()).collect::<Vec<_>>();
    let apart = nodes(settled(&mut world));
    assert_ne!(apart[0], apart[1]);
    add(&mut world, "both", 993, BOTH, shared);
    let listing = settled(&mut world);
    assert!(listing.starts_with("both 192.0.2.240,2001:db8::1 "), "{listing}");
    assert_eq!(nodes(listing), [&*apart[0]; 3]);
}
