//! What must not notice an upgrade: writers, HTTP clients, a WebSocket and containers.

use std::{
    collections::BTreeSet,
    io::{Read, Write},
    net::TcpStream,
};

use crate::cluster::{
    faults::writers::Writers,
    harness::{BUSYBOX, HttpLoad, LabCluster, PATIENCE, fetch, hello_manifest},
};

/// The pod `echo` accepts every upgrade, and then sends back what it gets.
fn front() -> String {
    let script = r#"while read -r line && [ ${#line} -gt 1 ]; do :; done; printf "HTTP/1.1 101 OK\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n"; exec cat"#;
    format!(
        "
apiVersion: v1
kind: Pod
metadata: {{name: echo, labels: {{app: echo}}}}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{{name: echo, image: '{BUSYBOX}', command: [/bin/busybox, nc, -ll, -p, '8080', -e, /bin/sh, -c, '{script}']}}]
---
{{apiVersion: v1, kind: Service, metadata: {{name: echo}}, spec: {{selector: {{app: echo}}, ports: [{{port: 8080}}]}}}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {{name: hello}}
spec:
  rules:
    - host: test
      http: {{paths: [{{path: /, pathType: Prefix, backend: {{service: {{name: hello, port: {{number: 80}}}}}}}}]}}
    - host: echo
      http: {{paths: [{{path: /, pathType: Prefix, backend: {{service: {{name: echo, port: {{number: 8080}}}}}}}}]}}
"
    )
}

pub struct Traffic {
    writers: Writers,
    load: HttpLoad,
    nodes: Vec<String>,
    containers: BTreeSet<String>,
}

impl Traffic {
    pub fn start(cluster: &LabCluster, nodes: &[&str]) -> Traffic {
        cluster.apply(&hello_manifest(nodes.len() as u32, "hello"));
        cluster.apply(&front());
        cluster.until_ready("hello", nodes.len());
        cluster.until_ready("echo", 1);
        let addresses: Vec<String> = nodes.iter().map(|node| format!("{}:80", cluster.node_address(node))).collect();
        cluster.until("the gateways answer", || addresses.iter().all(|address| fetch(address, "/").is_ok()));
        let containers = nodes.iter().flat_map(|node| cluster.running_programs(node)).collect();
        let nodes = nodes.iter().map(|node| (*node).to_owned()).collect();
        Traffic { writers: Writers::on(cluster, 1), load: HttpLoad::on(addresses, "/", 1), nodes, containers }
    }

    /// Asserts that no write was lost, no request failed and no container restarted. Returns the counts.
    pub fn end(self, cluster: &LabCluster) -> String {
        let ((answers, failures), slowest) = self.load.end_with_slowest();
        let written = self.writers.end(cluster);
        let containers: BTreeSet<String> = self.nodes.iter().flat_map(|node| cluster.running_programs(node)).collect();
        let n_restarted = self.containers.difference(&containers).count();
        let counts = format!(
            "{written}; {} requests answered, {} failed, the slowest took {slowest:.1?}; {n_restarted} of {} containers restarted",
            answers.values().sum::<usize>(),
            failures.len(),
            self.containers.len()
        );
        assert!(
            failures.is_empty() && containers == self.containers,
            "{counts}: {:?}",
            &failures[..failures.len().min(5)]
        );
        counts
    }
}

/// An upgraded connection through a node's gateway.
pub struct WebSocket(TcpStream);

impl WebSocket {
    pub fn open(cluster: &LabCluster, node: &str) -> WebSocket {
        let address = format!("{}:80", cluster.node_address_of_file(node));
        let open = || {
            let mut stream = TcpStream::connect(&address).ok()?;
            stream.set_read_timeout(Some(PATIENCE)).ok()?;
            stream
                .write_all(b"GET / HTTP/1.1\r\nhost: echo\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n")
                .ok()?;
            let (mut head, mut byte) = (Vec::new(), [0]);
            while !head.ends_with(b"\r\n\r\n") {
                stream.read_exact(&mut byte).ok()?;
                head.extend(byte);
            }
            head.starts_with(b"HTTP/1.1 101").then_some(WebSocket(stream))
        };
        let mut socket = None;
        cluster.until("a WebSocket opens", || {
            socket = open();
            socket.is_some()
        });
        socket.unwrap()
    }

    #[track_caller]
    pub fn check(&mut self) {
        let mut echo = [0; 4];
        self.0.write_all(b"ping").and_then(|()| self.0.read_exact(&mut echo)).expect("the WebSocket is open");
        assert_eq!(&echo, b"ping");
    }
}
