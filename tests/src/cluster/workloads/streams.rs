//! Commands, terminals, port forwarding and proxies: with the official kubectl over each protocol, and with our own
//! CLI.

use std::{
    io::Write,
    process::{Command, Output, Stdio},
};

use crate::cluster::harness::{BUSYBOX, LabCluster, text};

const POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: box, labels: {app: box}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: box
    image: IMAGE
    workingDir: /tmp
    stdin: true
    command: [/bin/sh, -c, "echo ready; while read line; do echo \"heard $line\"; done; sleep 1000"]
"#;

/// Runs kubectl with data on its standard input.
fn kubectl(cluster: &LabCluster, arguments: &[&str], input: &[u8], environment: &[(&str, &str)]) -> Output {
    let path = cluster.kubeconfig();
    let mut command = Command::new("kubectl");
    command.args(arguments).env("KUBECONFIG", path).envs(environment.iter().copied());
    fed(command, input)
}

fn fed(mut command: Command, input: &[u8]) -> Output {
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it runs");
    let mut stdin = child.stdin.take().expect("piped");
    std::thread::scope(|scope| {
        // It is no failure if kubectl does not read all its input.
        scope.spawn(move || drop(stdin.write_all(input)));
        child.wait_with_output().expect("it ends")
    })
}

#[test]
#[ignore = "needs root, cluster"]
fn exec_fails_if_its_output_is_lost() {
    let cluster = LabCluster::up(1, 1);
    cluster.apply(&POD.replace("IMAGE", BUSYBOX));
    cluster.until("the pod runs", || cluster.get(&["pod", "box"])["status"]["phase"] == "Running");

    let exec = |script: &str| cluster.command(&["exec", "box", "--", "sh", "-c", script]);
    let closed_pipe = std::io::pipe().unwrap().1;

    let full_disk = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let output = exec("echo dump").stdout(full_disk).output().unwrap();
    assert!(!output.status.success() && text(&output).contains("No space left"), "{}", text(&output));

    let status = exec("echo progress >&2; echo dump").stderr(closed_pipe).output().unwrap().status;
    assert!(!status.success(), "{status}");
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn commands_ports_and_proxies_work_over_every_protocol() {
    // With two servers, every other request goes to a follower.
    let cluster = LabCluster::up(2, 1);
    cluster.apply(&POD.replace("IMAGE", BUSYBOX));
    cluster.until("the pod runs", || cluster.get(&["pod", "box"])["status"]["phase"] == "Running");

    // Larger than all buffers on the way.
    let long: Vec<u8> = (0..2_000_000u32).flat_map(|number| number.to_le_bytes()).collect();
    for sockets in ["true", "false"] {
        let environment =
            [("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", sockets), ("KUBECTL_PORT_FORWARD_WEBSOCKETS", sockets)];
        let k = |arguments: &[&str], input: &[u8]| kubectl(&cluster, arguments, input, &environment);

        let output = k(&["exec", "box", "--", "sh", "-c", "pwd; echo wrong >&2; exit 3"], b"");
        assert_eq!(output.status.code(), Some(3), "{}", text(&output));
        assert_eq!(output.stdout, b"/tmp\n", "where the container works");
        assert!(String::from_utf8_lossy(&output.stderr).starts_with("wrong\n"), "{}", text(&output));
        let output = k(&["exec", "-i", "box", "--", "cat"], &long);
        assert!(output.stdout == long, "{} bytes came back, websockets {sockets}", output.stdout.len());

        // The container's input stays open, so the end of the client's is the end of the attachment.
        let output = k(&["attach", "-i", "box"], format!("sockets {sockets}\n").as_bytes());
        assert!(output.status.success(), "{}", text(&output));
        let heard = format!("heard sockets {sockets}");
        cluster.until("the container has read it", || cluster.ok(&["logs", "box"]).contains(&heard));

        let output = k(&["logs", "box", "--tail=0"], b"");
        assert!(output.status.success() && output.stdout.is_empty(), "an empty log: {}", text(&output));

        let output = k(&["exec", "box", "--", "/no-such-program"], b"");
        assert!(text(&output).contains("/no-such-program"), "{}", text(&output));
        let output = k(&["exec", "box", "-c", "other", "--", "true"], b"");
        assert!(text(&output).contains("container other is not valid for pod box"), "{}", text(&output));
        let output = k(&["exec", "nobody", "--", "true"], b"");
        assert!(text(&output).contains("pods \"nobody\" not found"), "{}", text(&output));
    }

    // Our own CLI uses the same endpoint.
    let mut command = cluster.command(&["exec", "-i", "pod/box", "--", "sh", "-c", "cat; exit 4"]);
    command.env("NO_COLOR", "1");
    let output = fed(command, b"words");
    assert_eq!((output.status.code(), output.stdout.as_slice()), (Some(4), b"words".as_slice()));

    let directory = cluster.directory().join("copied");
    std::fs::create_dir_all(directory.join("below")).expect("made");
    std::fs::write(directory.join("below/file"), "content").expect("written");
    cluster.ok(&["cp", &directory.display().to_string(), "box:/tmp/there"]);
    assert_eq!(cluster.ok(&["exec", "box", "--", "cat", "/tmp/there/below/file"]), "content");
    let back = cluster.directory().join("back");
    cluster.ok(&["cp", "box:/tmp/there", &back.display().to_string()]);
    assert_eq!(std::fs::read_to_string(back.join("below/file")).expect("copied"), "content");
}
