//! The conditions with which an agent reports what is wrong with its machine. A Node has them only while they hold.

/// The agent's trial container has not run. The node gets no new pods.
pub const PODS_CANNOT_START: &str = "PodsCannotStart";

/// Its reason on a node without running containers, which is then not Ready.
pub const TRIAL_FAILED: &str = "TrialFailed";

/// Its reason while containers of an earlier agent still run. The node stays Ready, so that they are not evicted.
pub const TRIAL_FAILED_BESIDE_PODS: &str = "TrialFailedBesideRunningPods";

/// The annotation of a Node whose machine has a firewall: the shell command that opens the ports of Ingresses in it.
pub const OPEN_FIREWALL_ANNOTATION: &str = "copepod.io/open-firewall";

/// A pod or Service CIDR overlaps a network of the machine.
pub const CIDR_OVERLAP: &str = "CIDROverlap";
