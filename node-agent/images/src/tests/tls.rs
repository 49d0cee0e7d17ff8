//! Encrypted registries. The machine's certificates are read once per process, so each test pulls in a process of its
//! own.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::{TcpListener, TcpStream},
    process::Command,
    thread,
};

use super::{ImageFixture, no_logins, registry::DockerRegistry, write_layout};
use crate::{Puller, RegistryPullPolicy};

const MIRROR: &str = "COPEPOD_TEST_MIRROR";

/// What the other process does. Run by itself, it has nothing to do.
#[tokio::test]
async fn the_asking_process() {
    let Ok(mirror) = std::env::var(MIRROR) else { return };
    let world = ImageFixture::new();
    let mirrors = [("localhost:1".to_owned(), mirror)];
    let puller = Puller::new(world.store.clone(), &mirrors, &world.registries(), no_logins()).unwrap();
    match puller.ensure("localhost:1/app:1", RegistryPullPolicy::Always, &[]).await {
        Ok(image) => println!("\npulled: {}", world.seen(&image, "c")),
        Err(error) => println!("\nfailed: {error}"),
    }
}

fn asked(world: &ImageFixture, mirror: String, trusted: &str, proxy: &str) -> String {
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "tests::tls::the_asking_process", "--nocapture"])
        .env(MIRROR, mirror)
        .env("SSL_CERT_FILE", world.path(trusted))
        .env_remove("SSL_CERT_DIR")
        .env("HTTPS_PROXY", proxy)
        .output()
        .unwrap();
    let output = String::from_utf8(output.stdout).unwrap();
    output.lines().find(|line| line.starts_with("pulled") || line.starts_with("failed")).unwrap().to_owned()
}

/// An encrypted registry, with a certificate for `name` in `registry.crt`.
fn encrypted(world: &ImageFixture, name: &str) -> DockerRegistry {
    for file in ["registry", "stranger"] {
        let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        fs::write(world.path(&format!("{file}.crt")), made.cert.pem()).unwrap();
        fs::write(world.path(&format!("{file}.key")), made.signing_key.serialize_pem()).unwrap();
    }
    let registry = DockerRegistry::with_certificate(&world.path("registry.crt"), &world.path("registry.key"));
    write_layout(&world.path("layout"), "any:1", &["file a 1"]);
    registry.push(&world.path("layout"), "app:1");
    registry
}

#[test]
#[ignore = "needs root, docker-registry, skopeo"]
fn a_registry_is_believed_by_its_certificate() {
    let world = ImageFixture::new();
    let registry = encrypted(&world, "localhost");
    let mirror = format!("https://localhost:{}", registry.address.rsplit_once(':').unwrap().1);
    assert_eq!(asked(&world, mirror.clone(), "registry.crt", ""), "pulled: a 1");
    let refused = asked(&world, mirror.clone(), "stranger.crt", "");
    assert!(refused.contains("certificate"), "{refused}");
    let no_certificates = asked(&world, mirror, "nothing.crt", "");
    assert!(no_certificates.starts_with("failed"), "{no_certificates}");
}

#[tokio::test]
#[ignore = "needs root, docker-registry, skopeo"]
async fn a_registry_is_believed_by_the_certificate_in_its_folder() {
    let world = ImageFixture::new();
    let registry = encrypted(&world, "localhost");
    let authority = format!("localhost:{}", registry.address.rsplit_once(':').unwrap().1);
    let name = format!("{authority}/app:1");
    let folder = world.path("registries").join(&authority);
    fs::create_dir_all(&folder).unwrap();
    let puller = Puller::new(world.store.clone(), &[], &world.registries(), no_logins()).unwrap();

    fs::copy(world.path("stranger.crt"), folder.join("ca.crt")).unwrap();
    let refused = puller.ensure(&name, RegistryPullPolicy::Always, &[]).await.unwrap_err().to_string();
    assert!(refused.contains("certificate"), "{refused}");
    fs::copy(world.path("registry.crt"), folder.join("ca.crt")).unwrap();
    let image = puller.ensure(&name, RegistryPullPolicy::Always, &[]).await.unwrap();
    assert_eq!(world.seen(&image, "c"), "a 1");

    // The same by containerd's file, which may also say that any will do.
    fs::remove_file(folder.join("ca.crt")).unwrap();
    let server = format!("server = 'https://{authority}'");
    fs::write(folder.join("hosts.toml"), &server).unwrap();
    assert!(puller.ensure(&name, RegistryPullPolicy::Always, &[]).await.is_err());
    fs::write(folder.join("hosts.toml"), format!("{server}\nskip_verify = true")).unwrap();
    assert_eq!(puller.ensure(&name, RegistryPullPolicy::Always, &[]).await.unwrap(), image);
}

#[test]
#[ignore = "needs root, docker-registry, skopeo"]
fn a_registry_is_reached_through_a_proxy() {
    let world = ImageFixture::new();
    let registry = encrypted(&world, "registry.test");
    let proxy = proxy_to(registry.address.clone());
    let mirror = || "https://registry.test".to_owned();
    assert_eq!(asked(&world, mirror(), "registry.crt", &format!("http://user:pw@{proxy}")), "pulled: a 1");
    let refused = asked(&world, mirror(), "registry.crt", &format!("http://user:no@{proxy}"));
    assert!(refused.contains("the proxy") && !refused.contains("user:no"), "{refused}");
}

/// Takes `user:pw` to one address, whatever was asked for.
fn proxy_to(target: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        for client in listener.incoming() {
            let mut client = client.unwrap();
            let head: Vec<String> = BufReader::new(client.try_clone().unwrap())
                .lines()
                .map_while(Result::ok)
                .take_while(|line| !line.is_empty())
                .collect();
            let login = head.iter().any(|line| line.eq_ignore_ascii_case("proxy-authorization: basic dXNlcjpwdw=="));
            if !login || head[0] != "CONNECT registry.test:443 HTTP/1.1" {
                client.write_all(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n").unwrap();
                continue;
            }
            let server = TcpStream::connect(&target).unwrap();
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
            for (mut from, mut to) in [
                (client.try_clone().unwrap(), server.try_clone().unwrap()),
                (server.try_clone().unwrap(), client.try_clone().unwrap()),
            ] {
                thread::spawn(move || std::io::copy(&mut from, &mut to));
            }
        }
    });
    address
}
