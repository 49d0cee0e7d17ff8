//! Which ports of the machine Services and the gateway have at present, for the data path and for the node's report.

use std::path::Path;

use copepod_api::{CollectMap, node::ports::NodePortReport, port_claims::PortSet};
use copepod_network::DataPathChanges;

use super::{
    data_path::DataPathCompiler,
    machine_ports::{MachinePorts, requests},
};

pub struct PublishedPorts {
    machine: MachinePorts,
    /// The ports that the gateway asked for at the last decision.
    gateway: PortSet,
    /// Those of them that programs keep.
    pub yielded_by_gateway: PortSet,
    /// That of the last decision. It is sent once the kernel and the gateway follow it.
    pub report: NodePortReport,
}

impl PublishedPorts {
    pub fn open(node: &str, data_dir: &Path) -> PublishedPorts {
        PublishedPorts {
            machine: MachinePorts::open(node, data_dir),
            gateway: PortSet::new(),
            yielded_by_gateway: PortSet::new(),
            report: NodePortReport::default(),
        }
    }

    /// Decides again if Services or the gateway ask for other ports than before.
    pub async fn follow(&mut self, compiler: &mut DataPathCompiler, changes: &mut DataPathChanges) {
        if compiler.take_request_change() || gateway_ports(compiler) != self.gateway {
            self.decide(compiler, changes).await;
        }
    }

    /// Looks at the programs of the machine, and adds to `changes` what follows for Services.
    pub async fn decide(&mut self, compiler: &mut DataPathCompiler, changes: &mut DataPathChanges) {
        self.gateway = gateway_ports(compiler);
        let mut decision = self.machine.decide(compiler.port_requests(), &self.gateway).await;
        self.yielded_by_gateway = decision.yielded.remove(&None).unwrap_or_default();
        self.report = decision.report;
        let of_services = decision.yielded.into_iter().filter_map(|(key, ports)| Some((key?, ports)));
        compiler.set_yielded(of_services.collect_map(), changes);
        compiler.set_taken_on_loopback(decision.taken_on_loopback, changes);
        compiler.set_private_listeners(&decision.private_listeners, changes);
    }

    /// Whether the gateway has yet to open a port that is free.
    pub fn awaits_gateway(&self) -> bool {
        self.report.gateway.len() + self.yielded_by_gateway.len() < self.gateway.len()
    }
}

fn gateway_ports(compiler: &DataPathCompiler) -> PortSet {
    compiler.gateway().map(requests::gateway_ports).unwrap_or_default()
}
