//! A CSI driver whose disks are directories. It serves the nodes of a local cluster from the test's process.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use copepod_csi::{
    KubeletDirectory,
    proto::{
        node_server::{Node, NodeServer},
        *,
    },
    registration::{
        registration_server::{Registration, RegistrationServer},
        *,
    },
};
use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sys::stat::{Mode, SFlag, makedev, mknod},
};
use tokio::{net::UnixListener, runtime::Runtime, sync::oneshot};
use tonic::{Request, Response, Status};

use super::attacher;
use crate::cluster::harness::{LabCluster, PATIENCE, text, within};

pub const DRIVER: &str = "disks.example.org";

/// Called before and after each step with its name. False if the step is to break off there.
pub type Trap = Box<dyn FnMut(&str, bool) -> bool + Send>;

/// What the driver has done and seen.
#[derive(Default)]
pub struct Disks {
    /// Volumes with their nodes.
    pub attached: BTreeSet<(String, String)>,
    pub staged: BTreeSet<(String, String)>,
    /// The same by the path on this machine.
    pub published: BTreeMap<PathBuf, (String, String)>,
    /// Nodes that the test has switched off, and that may lose what they have mounted.
    pub off: BTreeSet<String>,
    /// Calls that a real driver would have answered with lost or damaged data.
    pub faults: Vec<String>,
    pub stagings: Vec<NodeStageVolumeRequest>,
    pub publishings: Vec<NodePublishVolumeRequest>,
    pub expansions: Vec<NodeExpandVolumeRequest>,
    pub trap: Option<Trap>,
    /// Of a node's 200 slots, those that volumes cannot have.
    pub slots_taken: i64,
}

#[derive(Clone, Default)]
pub struct SharedDisks(Arc<Mutex<Disks>>);

impl SharedDisks {
    pub fn lock(&self) -> MutexGuard<'_, Disks> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a step, which returns what is wrong with it.
    pub fn step(&self, name: &str, work: impl FnOnce(&mut Disks) -> Result<(), String>) -> Result<(), Status> {
        let mut disks = self.lock();
        let goes_on = |disks: &mut Disks, is_done| match disks.trap.as_mut().is_none_or(|trap| trap(name, is_done)) {
            true => Ok(()),
            false => Err(Status::unavailable("the driver has died")),
        };
        goes_on(&mut disks, false)?;
        if let Err(fault) = work(&mut disks) {
            disks.faults.push(format!("{name}: {fault}"));
            return Err(Status::failed_precondition(fault));
        }
        goes_on(&mut disks, true)
    }
}

pub struct TestDriver {
    pub disks: SharedDisks,
    lab: PathBuf,
    runtime: Runtime,
    /// To drop one ends the driver of a node.
    plugins: BTreeMap<String, oneshot::Sender<()>>,
}

impl TestDriver {
    /// Returns when the nodes have the driver.
    pub fn start(cluster: &LabCluster, nodes: &[&str]) -> TestDriver {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("threads");
        let disks = SharedDisks::default();
        runtime.spawn(attacher::run(cluster.kubeconfig(), disks.clone()));
        let mut driver = TestDriver { disks, lab: cluster.directory(), runtime, plugins: BTreeMap::new() };
        for node in nodes {
            driver.restart(node);
            cluster.until("the driver is registered", || {
                cluster.get(&["csinodes", node])["spec"]["drivers"][0]["name"] == DRIVER
            });
        }
        driver
    }

    pub fn disk(&self, volume: &str) -> PathBuf {
        self.lab.join("disks").join(volume)
    }

    fn socket(&self, node: &str) -> PathBuf {
        self.lab.join(node).join("kubelet/plugins_registry/disks-reg.sock")
    }

    pub fn stop(&mut self, node: &str) {
        self.plugins.remove(node);
        let _ = fs::remove_file(self.socket(node));
    }

    pub fn restart(&mut self, node: &str) {
        self.stop(node);
        let plugin = Arc::new(Plugin { node: node.to_owned(), lab: self.lab.clone(), disks: self.disks.clone() });
        let _inside = self.runtime.enter();
        fs::create_dir_all(self.socket(node).parent().expect("a directory")).expect("made");
        let listener = UnixListener::bind(self.socket(node)).expect("a socket");
        let connections = futures::stream::poll_fn(move |context| {
            listener.poll_accept(context).map(|accepted| Some(accepted.map(|(stream, _)| stream)))
        });
        let (end, ended) = oneshot::channel::<()>();
        let server = tonic::transport::Server::builder().add_service(NodeServer::from_arc(plugin.clone()));
        let server = server.add_service(RegistrationServer::from_arc(plugin));
        self.runtime.spawn(server.serve_with_incoming_shutdown(connections, async { drop(ended.await) }));
        self.plugins.insert(node.to_owned(), end);
    }

    /// Waits until all volumes are given back, and checks that this has always happened in order.
    #[track_caller]
    pub fn until_idle(&self, cluster: &LabCluster) {
        let mut left = Vec::new();
        let is_idle = within(PATIENCE, || {
            let disks = self.disks.lock();
            assert_eq!(disks.faults, [""; 0]);
            let steps = [("attached", &disks.attached), ("staged", &disks.staged)];
            left = steps.iter().filter(|step| !step.1.is_empty()).map(|step| format!("{step:?}")).collect();
            left.extend(disks.published.keys().map(|path| format!("published at {}", path.display())));
            drop(disks);
            left.extend(cluster.left_of_volumes());
            match cluster.get(&["volumeattachments"])["items"].as_array() {
                Some(attachments) => left.extend(attachments.iter().map(ToString::to_string)),
                None => left.push("no server answers".to_owned()),
            }
            left.is_empty()
        });
        let in_use = || cluster.kubectl("get nodes -o jsonpath={.items[*].status.volumesInUse}");
        let pods = || text(&cluster.try_run(&["get", "pods", "-o", "wide"]));
        assert!(is_idle, "still there: {left:#?}\nvolumesInUse: {}\n{}\n{}", in_use(), pods(), cluster.logs());
    }
}

struct Plugin {
    node: String,
    lab: PathBuf,
    disks: SharedDisks,
}

impl Plugin {
    fn path(&self, named: &str) -> Result<PathBuf, String> {
        let directory = KubeletDirectory::at(self.lab.join(&self.node).join("kubelet"));
        directory.translate(Path::new(named)).ok_or_else(|| format!("{named} is not where drivers have mounts"))
    }

    fn step(
        &self,
        name: &str,
        volume: &str,
        work: impl FnOnce(&mut Disks, (String, String)) -> Result<(), String>,
    ) -> Result<Response<NoFields>, Status> {
        self.disks.step(name, |disks| work(disks, (volume.to_owned(), self.node.clone())))?;
        Ok(Response::new(NoFields {}))
    }

    fn disk(&self, volume: &str) -> PathBuf {
        let disk = self.lab.join("disks").join(volume);
        fs::create_dir_all(&disk).expect("made");
        disk
    }
}

fn bind(source: &Path, target: &Path) -> Result<(), String> {
    let none = None::<&str>;
    mount(Some(source), target, none, MsFlags::MS_BIND, none).map_err(|error| format!("{}: {error}", target.display()))
}

#[tonic::async_trait]
impl Registration for Plugin {
    async fn get_info(&self, _: Request<InfoRequest>) -> Result<Response<PluginInfo>, Status> {
        let endpoint = "/var/lib/kubelet/plugins_registry/disks-reg.sock".into();
        let supported_versions = vec!["1.0.0".into()];
        Ok(Response::new(PluginInfo { r#type: "CSIPlugin".into(), name: DRIVER.into(), endpoint, supported_versions }))
    }

    async fn notify_registration_status(
        &self,
        _: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

#[tonic::async_trait]
impl Node for Plugin {
    async fn node_get_info(&self, _: Request<NoFields>) -> Result<Response<NodeGetInfoResponse>, Status> {
        let segments = [("disks.example.org/rack".to_owned(), "a".to_owned())].into();
        let (node_id, accessible_topology) = (format!("id-{}", self.node), Some(AccessibleTopology { segments }));
        let max_volumes_per_node = 200 - self.disks.lock().slots_taken;
        Ok(Response::new(NodeGetInfoResponse { node_id, max_volumes_per_node, accessible_topology }))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<NoFields>,
    ) -> Result<Response<NodeGetCapabilitiesResponse>, Status> {
        let all = [NodeRpcType::StageUnstageVolume, NodeRpcType::ExpandVolume, NodeRpcType::GetVolumeStats];
        let capabilities = all.map(|it| NodeServiceCapability { rpc: Some(NodeRpc { r#type: it.into() }) }).into();
        Ok(Response::new(NodeGetCapabilitiesResponse { capabilities }))
    }

    async fn node_stage_volume(&self, request: Request<NodeStageVolumeRequest>) -> Result<Response<NoFields>, Status> {
        let request = request.into_inner();
        self.step("stage", &request.volume_id, |disks, volume| {
            if !disks.attached.contains(&volume) || request.publish_context.get("device") != Some(&volume.0) {
                return Err(format!("{volume:?} is not attached"));
            }
            disks.stagings.push(request.clone());
            match disks.staged.insert(volume) {
                true => bind(&self.disk(&request.volume_id), &self.path(&request.staging_target_path)?),
                false => Ok(()),
            }
        })
    }

    async fn node_unstage_volume(
        &self,
        request: Request<NodeUnstageVolumeRequest>,
    ) -> Result<Response<NoFields>, Status> {
        let request = request.into_inner();
        self.step("unstage", &request.volume_id, |disks, volume| {
            if disks.published.values().any(|published| *published == volume) {
                return Err(format!("{volume:?} is still published"));
            }
            disks.staged.remove(&volume);
            let _ = umount2(&self.path(&request.staging_target_path)?, MntFlags::MNT_DETACH);
            Ok(())
        })
    }

    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> Result<Response<NoFields>, Status> {
        let request = request.into_inner();
        self.step("publish", &request.volume_id, |disks, volume| {
            let is_inline = request.volume_context.get("csi.storage.k8s.io/ephemeral").is_some_and(|it| it == "true");
            let is_staged = disks.staged.contains(&volume) && disks.attached.contains(&volume);
            if !is_inline && !is_staged {
                return Err(format!("{volume:?} is not staged"));
            }
            disks.publishings.push(request.clone());
            let target = self.path(&request.target_path)?;
            if disks.published.insert(target.clone(), volume).is_some() {
                return Ok(());
            }
            if request.volume_capability.as_ref().is_some_and(|capability| capability.block.is_some()) {
                // A number for local use, which no device has.
                return mknod(&target, SFlag::S_IFBLK, Mode::S_IRWXU, makedev(60, 7))
                    .map_err(|error| error.to_string());
            }
            fs::create_dir(&target).map_err(|error| format!("{}: {error}", target.display()))?;
            bind(&self.disk(&request.volume_id), &target)
        })
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> Result<Response<NoFields>, Status> {
        let request = request.into_inner();
        self.step("unpublish", &request.volume_id, |disks, _| {
            let target = self.path(&request.target_path)?;
            disks.published.remove(&target);
            let _ = umount2(&target, MntFlags::MNT_DETACH);
            Ok(())
        })
    }

    async fn node_expand_volume(
        &self,
        request: Request<NodeExpandVolumeRequest>,
    ) -> Result<Response<NoFields>, Status> {
        self.disks.lock().expansions.push(request.into_inner());
        Ok(Response::new(NoFields {}))
    }

    async fn node_get_volume_stats(
        &self,
        _: Request<NodeGetVolumeStatsRequest>,
    ) -> Result<Response<NodeGetVolumeStatsResponse>, Status> {
        let usage = vec![VolumeUsage { available: 600, total: 1000, used: 400, unit: VolumeUsageUnit::Bytes.into() }];
        let volume_condition = Some(VolumeCondition { abnormal: true, message: "a mirror is missing".into() });
        Ok(Response::new(NodeGetVolumeStatsResponse { usage, volume_condition }))
    }
}
