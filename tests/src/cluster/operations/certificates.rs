//! Identities: users by approved CertificateSigningRequests, servers by join tokens.

use std::{fs, path::Path};

use crate::cluster::harness::{LabCluster, run, string, text};

#[test]
#[ignore = "needs root, cluster, kubectl, openssl"]
fn a_user_asks_for_a_certificate_and_comes_back_with_it() {
    let cluster = LabCluster::up(1, 0);
    let file = |name: &str| cluster.directory().join(name).display().to_string();
    // A larger key than those of our own programs, and the default digest of openssl.
    let (key, request) = (file("jane.key"), file("jane.csr"));
    let curve = "ec_paramgen_curve:P-384";
    let subject = "/O=dev/O=qa/CN=jane";
    run(
        "openssl",
        &[
            "req", "-new", "-nodes", "-newkey", "ec", "-pkeyopt", curve, "-keyout", &key, "-subj", subject, "-out",
            &request,
        ],
    );
    let encoded = |path: &str| {
        run("openssl", &["base64", "-A", "-in", path, "-out", &file("encoded")]);
        fs::read_to_string(file("encoded")).expect("written")
    };
    cluster.apply(&format!(
        "{{apiVersion: certificates.k8s.io/v1, kind: CertificateSigningRequest, metadata: {{name: jane}}, spec: {{\
         request: {}, signerName: kubernetes.io/kube-apiserver-client, usages: [client auth]}}}}",
        encoded(&request)
    ));
    cluster.kubectl("certificate approve jane");
    let mut issued = String::new();
    cluster.until("the certificate is issued", || {
        issued = string(&cluster.get(&["certificatesigningrequests", "jane"])["status"]["certificate"]);
        !issued.is_empty()
    });
    fs::write(file("issued"), issued).expect("written");
    run("openssl", &["base64", "-d", "-A", "-in", &file("issued"), "-out", &file("jane.crt")]);
    let (certificate, own) = (file("jane.crt"), file("jane.kubeconfig"));
    fs::copy(cluster.kubeconfig(), &own).expect("copied");
    let kubectl = |words: &str| cluster.kubectl(&format!("--kubeconfig={own} {words}"));
    kubectl(&format!("config set-credentials jane --client-certificate={certificate} --client-key={key}"));
    let who = kubectl("--user=jane auth whoami -o jsonpath={.status.userInfo.username}{.status.userInfo.groups}");
    assert_eq!(who, r#"jane["dev","qa","system:authenticated"]"#);
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn the_right_to_write_secrets_makes_no_server() {
    let cluster = LabCluster::up(1, 0);
    let server = format!("{}:6443", cluster.node_address_of_file("s1"));
    let token = cluster.ok(&["token", "create", "--role", "server"]);
    let name = format!("join-token-{}", token.split('.').nth(2).expect("an id"));
    let secret = cluster.get(&["secrets", &name, "-n", "kube-system"]);
    assert!(!string(&secret["data"]["seal"]).is_empty(), "{secret}");

    // Somebody who may only write Secrets could write this.
    cluster.kubectl(&format!(
        r#"patch secret {name} -n kube-system --type=merge -p {{"stringData":{{"seal":"made-up"}}}}"#
    ));
    let directory = cluster.directory().join("s9").display().to_string();
    let refusal = cluster.fails(&[
        "server",
        "--name",
        "s9",
        "--data-dir",
        &directory,
        "--listen",
        "127.0.0.1:0",
        "--join",
        &server,
        "--token",
        token.trim(),
    ]);
    assert!(refusal.contains("not sealed by a server"), "{refusal}");
    assert!(!Path::new(&directory).join("keys/authority.key").exists());

    // Older command lines create the Secret without a seal, and get an error at once.
    let older = cluster.try_apply(
        "{apiVersion: v1, kind: Secret, metadata: {name: join-token-older, namespace: kube-system}, \
         type: copepod.io/join-token, stringData: {role: server}}",
    );
    assert!(!older.status.success() && text(&older).contains("upgrade the CLI"), "{}", text(&older));
}
