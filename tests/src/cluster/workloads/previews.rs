//! The life of a preview, as a CI user who has no right in its parent, with files that try to leave it.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    path::PathBuf,
    process::{Command, Output},
    sync::mpsc::{Receiver, channel},
};

use k8s_openapi::ByteString;

use crate::cluster::harness::{BUSYBOX, LabCluster, busybox_root, run, string, text};

const PREVIEW: &str = "staging-pr-1";
const HOST: &str = "pr-1.preview.test";

const DOCKERFILE: &str = "FROM scratch\nCOPY root /\nCOPY version /www/version\n";

/// It has no name, and each job clones it into another folder.
const PROJECT: &str = r#"
x-app: &app {build: ., image: shop, stop_grace_period: 0s}
services:
  web:
    <<: *app
    command: [sh, -c, "echo $$WORD $$SITE >/www/variables; exec busybox httpd -f -h /www"]
    environment: {WORD: "${WORD:?}", SITE: "${PREVIEW_HOST:-none}"}
    expose: [80]
    x-copepod: {host: "${PREVIEW_HOST:-staging.test}"}
    healthcheck: {test: [CMD, wget, -qO-, "http://127.0.0.1/version"], interval: 1s, retries: 90}
    volumes: ["data:/www/data", "./pages:/www/pages:rw"]
    depends_on: {migrate: {condition: service_completed_successfully}}
  migrate:
    <<: *app
    command: [sh, -c, "cat /www/version >>/www/data/rows"]
    volumes: ["data:/www/data"]
volumes: {data: }
"#;

/// What the pull request adds in order to get out.
const OPENINGS: &str = r#"
services:
  web: {ports: ["0.0.0.0:8099:80"], networks: [default, shared]}
networks: {shared: {external: true}}
"#;
const OPEN_POLICY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: open}
spec: {podSelector: {}, policyTypes: [Ingress, Egress], ingress: [{}], egress: [{}]}
";

/// It logs the path of each request.
const PRODUCTION: &str = r#"
name: ledger
services:
  api:
    image: $IMAGE
    entrypoint: [busybox, httpd, -f, -vv, -h, /tmp]
    stop_grace_period: 0s
    ports: ["8088:80"]
    networks: [shared]
networks: {shared: {external: true}}
"#;

struct PreviewLab {
    cluster: LabCluster,
    node: String,
}

#[test]
#[ignore = "needs root, cluster, buildah, git"]
fn a_pull_request_runs_on_a_closed_copy_of_staging() {
    let cluster = LabCluster::up(1, 1);
    let lab = PreviewLab { node: cluster.node_address("n1"), cluster };
    lab.set_up();
    let (mail_server, mail) = mock_mail_server(&lab.node);

    let broken = lab.checkout("broken", "two");
    fs::write(broken.join("compose.yaml"), PROJECT.replace("expose", "exopse")).expect("written");
    assert!(text(&lab.push("broken")).contains("exopse"));
    assert!(lab.cluster.get(&["namespace", PREVIEW]).is_null());

    lab.checkout("first-job", "two");
    let said = succeeded(lab.push("first-job"));
    let password = lab.password();
    for line in [
        "created the preview staging-pr-1",
        "copied the volume shop-data",
        "web is at https://pr-1.preview.test",
        "leaves out the external network shared and the published ports of web",
        "the preview expires at",
    ] {
        assert!(said.contains(line), "{line}\n{said}");
    }
    assert!(!said.contains(&password) && !has_warning(&said), "{said}");

    let page = |path: &str| lab.visit(&format!("preview:{password}@{HOST}/{path}"));
    lab.cluster.until("the preview serves", || page("version") == "two");
    assert!(lab.visit(&format!("{HOST}/version")).starts_with("401"));
    assert_eq!(
        [page("data/rows"), page("pages/about"), page("variables")],
        ["one\ntwo", "two", "red pr-1.preview.test"]
    );
    assert_eq!(page("pages/upload"), "of staging");

    // The connections of staging come last, so those of the preview would have arrived before them.
    let production = format!("{}:8088", lab.node);
    let pod = format!("{}:80", string(&lab.cluster.items(&["pods", "-n", "prod"])[0]["status"]["podIP"]));
    for target in [&mail_server, &production, &pod] {
        assert!(!lab.request(PREVIEW, target).contains("HTTP/1."), "{target}");
    }
    for target in [&mail_server, &production, &pod] {
        lab.cluster.until("staging connects", || lab.request("staging", target).contains("HTTP/1."));
    }
    let own = format!("{}:80", string(&lab.cluster.get(&["service", "web", "-n", PREVIEW])["spec"]["clusterIP"]));
    lab.cluster.until("the preview connects to itself", || lab.request(PREVIEW, &own).contains("HTTP/1."));
    assert!(!lab.request("staging", &own).contains("HTTP/1."));
    let log = || lab.cluster.ok(&["-n", "prod", "logs", "api"]);
    lab.cluster.until("production logs the request", || log().contains("/from-staging"));
    assert!(!log().contains(PREVIEW));
    let heard = Vec::from_iter(mail.try_iter());
    assert!(!heard.is_empty() && heard.iter().all(|line| line.contains("/from-staging ")), "{heard:?}");

    // A force-push: this clone has nothing of the first one's history.
    lab.checkout("second-job", "three");
    let said = succeeded(lab.push("second-job"));
    assert!(!said.contains("created the preview") && !has_warning(&said), "{said}");
    succeeded(lab.as_ci("second-job", &["-n", PREVIEW, "env", "set", "WORD=blue"]));
    lab.cluster.until("the preview has the variable", || page("variables") == "blue pr-1.preview.test");
    assert_eq!([page("data/rows"), page("pages/about")], ["one\ntwo\nthree", "three"]);
    assert_eq!(["data/rows", "variables"].map(|path| lab.visit(&format!("staging.test/{path}"))), ["one", "red none"]);

    lab.close();
}

impl PreviewLab {
    fn set_up(&self) {
        let directory = self.cluster.directory().display().to_string();
        let storage =
            format!("[storage]\ndriver = 'vfs'\ngraphroot = '{directory}/graph'\nrunroot = '{directory}/run'");
        fs::write(format!("{directory}/storage.conf"), storage).expect("written");
        fs::write(format!("{directory}/production.yaml"), PRODUCTION.replace("$IMAGE", BUSYBOX)).expect("written");
        self.cluster.ok(&["-n", "prod", "apply", "--create-namespace", "-f", &format!("{directory}/production.yaml")]);

        // Production admits everybody, so only the preview's own boundary keeps it out.
        fs::write(format!("{directory}/open.yaml"), OPEN_POLICY).expect("written");
        self.cluster.ok(&["-n", "prod", "apply", "-f", &format!("{directory}/open.yaml")]);

        self.checkout("shop", "one");
        for line in [
            "create namespace staging",
            "annotate namespace/staging copepod.io/previews=preview.test",
            "-n staging user add ci --role previewer --kubeconfig-out ../ci.kubeconfig",
            "-n staging env set WORD=red",
            "-n staging apply --build",
        ] {
            succeeded(self.run_in("shop", &Vec::from_iter(line.split(' '))));
        }
        self.cluster.ok(&["-n", "staging", "exec", "web", "--", "sh", "-c", "echo of staging >/www/pages/upload"]);
    }

    /// Creates a repository with one commit and a detached head.
    fn checkout(&self, folder: &str, version: &str) -> PathBuf {
        let directory = self.cluster.directory().join(folder);
        fs::create_dir_all(directory.join("pages")).expect("created");
        for (name, text) in [
            ("Dockerfile", DOCKERFILE),
            ("compose.yaml", PROJECT),
            ("openings.yaml", OPENINGS),
            ("policy.yaml", OPEN_POLICY),
            ("version", &format!("{version}\n")),
            ("pages/about", version),
        ] {
            fs::write(directory.join(name), text).expect("written");
        }

        let path = directory.display().to_string();
        run("cp", &["-a", &busybox_root().display().to_string(), &format!("{path}/root")]);
        for words in ["init -q", "add .", "commit -qm Change", "checkout -q --detach"] {
            let settings = ["-C", &path, "-c", "user.name=Ada", "-c", "user.email=ada@example.org"];
            run("git", &[&settings[..], &Vec::from_iter(words.split(' '))].concat());
        }
        directory
    }

    fn run_in(&self, folder: &str, arguments: &[&str]) -> Output {
        let directory = self.cluster.directory();
        let mut command = self.cluster.command(arguments);
        command.env("CONTAINERS_STORAGE_CONF", directory.join("storage.conf")).env("COPEPOD_BUILDER", "buildah");
        command.current_dir(directory.join(folder)).output().expect("the binary runs")
    }

    fn as_ci(&self, folder: &str, arguments: &[&str]) -> Output {
        self.run_in(folder, &[&["--kubeconfig", "../ci.kubeconfig"], arguments].concat())
    }

    fn push(&self, folder: &str) -> Output {
        let line = "-n staging apply --build --preview pr-1 -f compose.yaml -f openings.yaml -f policy.yaml";
        self.as_ci(folder, &Vec::from_iter(line.split(' ')))
    }

    fn password(&self) -> String {
        let encoded = self.cluster.get(&["secret", "previews", "-n", "staging"])["data"]["password"].clone();
        String::from_utf8(serde_json::from_value::<ByteString>(encoded).expect("a password").0).expect("text")
    }

    fn visit(&self, address: &str) -> String {
        let mut curl = Command::new("curl");
        curl.args(["-sk", "--noproxy", "*", "--max-time", "30", "--connect-to", &format!("::{}:", self.node)]);
        text(&curl.arg(format!("https://{address}")).output().expect("curl is installed")).trim().to_owned()
    }

    /// Sends a request from the service `web`, and returns the headers of any response.
    fn request(&self, namespace: &str, target: &str) -> String {
        let script = format!("busybox timeout 10 wget -SO- http://{target}/from-{namespace} 2>&1; true");
        self.cluster.ok(&["-n", namespace, "exec", "web", "--", "sh", "-c", &script])
    }

    fn close(&self) {
        let claims = self.cluster.items(&["pvc", "-n", PREVIEW]);
        let volumes = Vec::from_iter(claims.iter().map(|claim| string(&claim["spec"]["volumeName"])));
        let has_files = |volume: &String| {
            let storage = self.cluster.directory().join("n1/storage");
            storage.join(volume).exists() || storage.join(".old").join(volume).exists()
        };
        let n_objects = || {
            let objects = [self.cluster.items(&["pv"]), self.cluster.items(&["pushedimages", "-A"])];
            objects.map(|all| all.iter().filter(|object| object.to_string().contains(PREVIEW)).count())
        };
        let blobs = self.cluster.directory().join("images/pushed/n1").join(PREVIEW);
        let has_blobs = || fs::read_dir(&blobs).is_ok_and(|mut files| files.next().is_some());
        assert!(volumes.len() == 2 && volumes.iter().all(has_files) && !n_objects().contains(&0) && has_blobs());

        // The second time is the job of a pull request whose preview has expired.
        for _ in 0..2 {
            succeeded(self.as_ci("shop", &["delete", "namespace", PREVIEW, "--ignore-not-found"]));
        }
        self.cluster.until("no volume or image is left", || n_objects() == [0, 0] && !volumes.iter().any(has_files));
        self.cluster.until("the node has removed the layers", || !has_blobs());
    }
}

/// Listens on this side of the lab's own bridge. Returns its address, and the first line of each connection.
fn mock_mail_server(node: &str) -> (String, Receiver<String>) {
    let (network, _) = node.rsplit_once('.').expect("an IPv4 address");
    let listener = TcpListener::bind(format!("{network}.1:0")).expect("bound");
    let address = listener.local_addr().expect("bound").to_string();

    let (sender, receiver) = channel();
    std::thread::spawn(move || {
        for mut connection in listener.incoming().flatten() {
            let lines = BufReader::new(&connection).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            if sender.send(Vec::from_iter(lines).join(" ")).is_err() {
                return;
            }
            drop(connection.write_all(b"HTTP/1.0 200 OK\r\n\r\n"));
        }
    });
    (address, receiver)
}

/// Ignores the warnings about requests that a busy server has answered too late.
fn has_warning(output: &str) -> bool {
    let is_timeout = |line: &str| {
        ["cannot check the certificates", "cannot retry certificate", "; retrying"].iter().any(|it| line.contains(it))
    };
    output.lines().any(|line| line.starts_with("warning:") && !is_timeout(line))
}

#[track_caller]
fn succeeded(output: Output) -> String {
    assert!(output.status.success(), "{}", text(&output));
    text(&output)
}
