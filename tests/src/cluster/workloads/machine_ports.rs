//! A node whose machine already runs a web server and a database.

use std::{
    fs,
    process::{Child, Command},
};

use crate::cluster::harness::{BUSYBOX, LAB, LabCluster, busybox_root, fetch, string};

/// A web server of the machine of n1.
struct MachineProgram(Child);

impl MachineProgram {
    fn start(cluster: &LabCluster, port: u16) -> MachineProgram {
        let site = cluster.directory().join("site");
        fs::create_dir_all(&site).and_then(|()| fs::write(site.join("index.html"), "machine")).expect("written");
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/copepod-{LAB}-n1")).arg(busybox_root().join("bin/busybox"));
        let program = MachineProgram(
            command.args(["httpd", "-f", "-p", &port.to_string(), "-h"]).arg(site).spawn().expect("started"),
        );
        cluster.until("the machine's program listens", || answer(cluster, port) == "machine");
        program
    }
}

impl Drop for MachineProgram {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn answer(cluster: &LabCluster, port: u16) -> String {
    fetch(&format!("{}:{port}", cluster.node_address("n1")), "/").unwrap_or_else(|error| error)
}

#[test]
#[ignore = "needs root, cluster"]
fn programs_of_the_machine_keep_their_ports_until_they_end() {
    let cluster = LabCluster::up(1, 1);
    let programs = [80, 5432].map(|port| MachineProgram::start(&cluster, port));
    let file = cluster.directory().join("db.yaml");
    let manifests = format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: db, labels: {{app: db}}}}, spec: {{terminationGracePeriodSeconds: 0,
          containers: [{{name: c, image: '{BUSYBOX}', args: [-c, 'echo pod > /tmp/index.html; exec busybox httpd -f -h /tmp'],
            readinessProbe: {{tcpSocket: {{port: 80}}, periodSeconds: 1}}}}]}}}}
---
{{apiVersion: v1, kind: Service, metadata: {{name: db}}, spec: {{type: LoadBalancer, selector: {{app: db}},
  ports: [{{port: 5432, targetPort: 80}}]}}}}
---
{{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {{name: db}},
  spec: {{defaultBackend: {{service: {{name: db, port: {{number: 5432}}}}}}}}}}"
    );
    fs::write(&file, manifests).expect("written");
    let failure = cluster.fails(&["apply", "--wait", "-f", &file.display().to_string()]);
    assert!(failure.contains("service/db cannot publish its ports"), "{failure}");
    let has_address = |kind: &str| !cluster.get(&[kind, "db"])["status"]["loadBalancer"]["ingress"][0].is_null();
    let published = [("ingress", 80), ("service", 5432)];
    for (kind, port) in published {
        cluster.until(&format!("why names the port of the {kind}"), || {
            let why = cluster.try_run(&["why", &format!("{kind}/db")]);
            String::from_utf8_lossy(&why.stdout).contains(&format!("port {port}/TCP of node n1 is in use"))
        });
        assert!(!has_address(kind) && answer(&cluster, port) == "machine", "{kind}");
    }

    // An address says that the port is served, not that a pod is behind it.
    cluster.until_ready("db", 1);
    let service = format!("http://{}:5432/", string(&cluster.get(&["service", "db"])["spec"]["clusterIP"]));
    cluster.until("the Service leads to the pod", || {
        cluster.try_run(&["exec", "db", "--", "wget", "-qO-", &service]).stdout == b"pod\n"
    });
    drop(programs);
    for (kind, port) in published {
        cluster.until(&format!("the {kind} has an address"), || has_address(kind));
        assert_eq!(answer(&cluster, port), "pod", "{kind}");
    }
}
