//! Random Ingresses and requests, given to the gateway and to nginx with the configuration that ingress-nginx writes for them. Both
//! have to choose the same pod and send it the same URL, or redirect to the same place. `COPEPOD_NGINX_SEED` draws others.
//!
//! Left out are the differences that the manual names: hosts that mix patterns with plain paths, and a path without its final slash.

use std::{
    fmt::Write,
    process::{Child, Command},
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use tokio::net::TcpStream;

use super::*;

const N_HOSTS: usize = 60;
const N_REQUESTS: usize = 50;

const PLAIN: [&str; 9] = [
    "Prefix:/",
    "Prefix:/shop",
    "Prefix:/shop/cart",
    "Exact:/shop/a",
    "Exact:/api",
    "ImplementationSpecific:/ap",
    "ImplementationSpecific:/api/v1",
    "ImplementationSpecific:/a.b",
    "ImplementationSpecific:/Shop-",
];

/// Of different lengths, which decide their order.
const PATTERNS: [&str; 9] = [
    "/",
    "/api",
    "/(.*)",
    "/a.b/?",
    "/api/?(.*)",
    "/shop/cart$",
    "/shop(/|$)(.*)",
    "/(api|shop)/v([0-9]+)",
    "/shop/([^/]+)/(.+)",
];

const TARGETS: [&str; 9] =
    ["/", "/$1", "/$2", "/new/$1/$2", "/fixed", "/find?q=$1", "/clean/$1?", "/$host$uri", "/api"];
const REDIRECTS: [&str; 4] =
    ["https://new.test", "https://new.test$request_uri", "http://$host/x?y=$arg_a", "https://new.test/z$is_args$args"];

const FIRST: [&str; 9] = ["", "shop", "shop", "SHOP", "Shop-x", "api", "apis", "a.b", "axb"];
const LATER: [&str; 17] = [
    "",
    "a",
    "cart",
    "Cart",
    "v1",
    "v12",
    "a%20b",
    "caf%C3%A9",
    "%FF",
    "a%2Fb",
    "a%3Fb",
    "%25",
    "%61",
    "a+b",
    "a=b,c",
    ".",
    "..",
];
const QUERIES: [&str; 4] = ["", "", "?a=1", "?a=%2F&b"];

struct Nginx(Child);

impl Drop for Nginx {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

/// Adds the Ingresses of a host, one for each path, and returns its locations.
fn draw_host(site: &mut Site, host: &str, dice: &mut StdRng) -> String {
    let has_patterns = dice.random_bool(0.7);
    let mut paths: Vec<&str> =
        if has_patterns { PATTERNS } else { PLAIN }.into_iter().filter(|_| dice.random_bool(0.4)).collect();
    paths.sort_by_key(|path| std::cmp::Reverse(path.len()));
    let mut locations = String::new();
    for (number, path) in paths.iter().enumerate() {
        let (service, mut annotations, mut body) = (format!("s{number}"), Vec::new(), String::new());
        if has_patterns {
            annotations.push("use-regex=true".to_owned());
        }
        if dice.random_bool(0.15) {
            let url = REDIRECTS.choose(dice).unwrap();
            annotations.push(format!("permanent-redirect={url}"));
            body = format!("return 301 {url};");
        } else if has_patterns && dice.random_bool(0.8) {
            let target = TARGETS.choose(dice).unwrap();
            annotations.push(format!("rewrite-target={target}"));
            body.extend((target != path).then(|| format!("rewrite \"(?i){path}\" {target} break;")));
        }
        let heads = match path.split_once(':') {
            None => vec![format!("~* \"^{path}\"")],
            Some(("Exact", path)) => vec![format!("= {path}")],
            Some(("Prefix", path)) if path != "/" => vec![format!("{path}/"), format!("= {path}")],
            Some((_, path)) => vec![path.to_owned()],
        };
        for head in heads {
            writeln!(locations, "location {head} {{ {body} proxy_pass http://{}; }}", site.pods[&service][0]).unwrap();
        }
        let annotations: Vec<&str> = annotations.iter().map(String::as_str).collect();
        let mut ingress = ingress(&format!("{host} {path} {service}"), &annotations);
        ingress["spec"]["ingressClassName"] = json!("nginx");
        site.store(INGRESSES, &format!("{host}-{number}"), Some(ingress));
    }
    if !paths.contains(&"Prefix:/") {
        locations += "location / { return 404; }\n";
    }
    locations
}

/// Without escapes, dot segments and double slashes.
fn meaning(outcome: &str) -> String {
    let (start, target) = outcome.split_at(outcome.find("://").map_or(0, |at| at + 3));
    let (start, target) =
        (format!("{start}{}", target.split('/').next().unwrap()), &target[target.find('/').unwrap_or(target.len())..]);
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let (path, mut elements) = (crate::escapes::decoded(path), Vec::new());
    for element in path.split('/') {
        match element {
            ".." => drop(elements.pop()),
            "" | "." => (),
            _ => elements.push(element),
        }
    }
    format!("{start}/{}?{query}", elements.join("/"))
}

#[tokio::test]
#[ignore = "needs nginx"]
async fn paths_rewrites_and_redirects_are_those_of_nginx() {
    let seed = std::env::var("COPEPOD_NGINX_SEED").map_or(1, |seed| seed.parse().unwrap());
    let (mut site, mut dice, port) = (Site::start().await, StdRng::seed_from_u64(seed), reserved_port());
    for name in ["s0", "s1", "s2", "s3", "s4", "s5", "s6", "s7", "s8"] {
        site.service(name, &[pod(name).await]);
    }
    let hosts: Vec<String> = (0..N_HOSTS).map(|number| format!("h{number}.test")).collect();
    let locations: Vec<String> = hosts.iter().map(|host| draw_host(&mut site, host, &mut dice)).collect();
    site.serve().await;
    let servers = hosts
        .iter()
        .zip(&locations)
        .map(|(host, own)| format!("server {{ listen 127.0.0.1:{port}; server_name {host};\n{own}}}\n"));
    let temporary =
        ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|name| format!("{name}_temp_path .;")).concat();
    let directory = site.gateway.directory.path();
    let main = "daemon off; master_process off; pid pid; events {}";
    let http = format!("access_log off; proxy_http_version 1.1; {temporary}\n{}", servers.collect::<String>());
    std::fs::write(directory.join("nginx.conf"), format!("{main} http {{ {http} }}")).unwrap();
    let started =
        Command::new("/usr/sbin/nginx").args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(directory).spawn();
    let mut nginx = Nginx(started.expect("nginx is installed"));
    while TcpStream::connect(("127.0.0.1", port)).await.is_err() {
        assert!(nginx.0.try_wait().unwrap().is_none(), "nginx has rejected its configuration");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    let (mut differences, mut n_rewritten) = (Vec::new(), 0);
    for (host, locations) in hosts.iter().zip(&locations).flat_map(|both| [both; N_REQUESTS]) {
        let mut path = format!("/{}", FIRST.choose(&mut dice).unwrap());
        (0..dice.random_range(0..4)).for_each(|_| write!(path, "/{}", LATER.choose(&mut dice).unwrap()).unwrap());
        let target = format!("{path}{}", QUERIES.choose(&mut dice).unwrap());
        let asked = request(&format!("GET {target}"), host, &[], "");
        let of_nginx = ask_on(TcpStream::connect(("127.0.0.1", port)).await.unwrap(), &asked).await;
        let (theirs, ours) =
            (outcome(&of_nginx.replace("\nLocation:", "\nlocation:")), outcome(&site.gateway.ask(&asked).await));
        // nginx rejects a path that climbs above the root, and passes one on as it came that it has not rewritten. The gateway
        // passes on the spelling that it has matched.
        let is_odd = ["//", "/.", "%2F", "%61"].iter().any(|it| path.contains(it));
        let is_passed_on = theirs.ends_with(&target);
        n_rewritten += usize::from(theirs.starts_with('s') && !is_passed_on);
        if !(theirs == ours || theirs == "400" || is_odd && is_passed_on && meaning(&theirs) == meaning(&ours)) {
            differences.push(format!("{target}: nginx {theirs}, gateway {ours}\n{locations}"));
        }
    }
    assert!(
        differences.is_empty(),
        "seed {seed}, {} differences:\n{}",
        differences.len(),
        differences[..differences.len().min(8)].join("\n")
    );
    assert!(n_rewritten > N_HOSTS * N_REQUESTS / 10, "{n_rewritten}");
}
