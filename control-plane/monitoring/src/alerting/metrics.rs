//! The metrics of Raft, the scheduler, alerts and standbys. Raft's have the names of etcd where the meaning is the same.

use copepod_alerts::Alert;
use copepod_api::{AtomicHistogram, MetricsPage, resource::PERSISTENT_VOLUME_CLAIMS, standby::StandbyStatus};
use copepod_replica::{LOG_FSYNC_SECONDS, Replica};
use copepod_store::View;

pub fn write(replica: &Replica, scheduling_seconds: &AtomicHistogram<8>, alerts: &[Alert], page: &mut MetricsPage) {
    let (role, health, members) = (replica.role().borrow().clone(), replica.health(), replica.members());
    let n_voters = members.iter().filter(|member| !member.learner).count() as u64;
    for (name, kind, help, value) in [
        ("etcd_server_has_leader", "gauge", "1 if this server knows a leader.", u64::from(role.leader.is_some())),
        ("etcd_server_is_leader", "gauge", "1 if this server is the leader.", u64::from(role.leading)),
        ("etcd_server_leader_changes_seen_total", "counter", "Leaders that this server has seen.", health.n_leaders),
        ("etcd_server_proposals_committed_total", "gauge", "Index of the last committed entry.", health.committed),
        ("etcd_server_proposals_applied_total", "gauge", "Index of the last applied entry.", health.applied),
        ("copepod_raft_voters", "gauge", "Number of voting servers.", n_voters),
    ] {
        page.single(name, kind, help, value);
    }
    let peers = || members.iter().filter_map(|member| Some((member.name.as_str(), health.peers.get(&member.id)?)));
    page.family("copepod_raft_peer_up", "gauge", "On the leader: 1 if this server is ready.");
    peers().for_each(|(name, peer)| page.sample(&[("server", name)], u8::from(!peer.is_down)));
    page.family("copepod_raft_peer_lag_entries", "gauge", "On the leader: committed entries that this server lacks.");
    peers().for_each(|(name, peer)| page.sample(&[("server", name)], health.committed.saturating_sub(peer.matched)));
    page.family("etcd_disk_wal_fsync_duration_seconds", "histogram", "Duration of fdatasync on the Raft log.");
    LOG_FSYNC_SECONDS.write(page, &[]);
    page.family("scheduler_scheduling_attempt_duration_seconds", "histogram", "Time to choose a node for a pod.");
    scheduling_seconds.write(page, &[("profile", "default-scheduler"), ("result", "scheduled")]);
    page.family("copepod_alerts_firing", "gauge", "Number of Copepod's own alerts that fire, by name.");
    for rule in copepod_alerts::AlertRule::ALL {
        page.sample(&[("alert", rule.name)], alerts.iter().filter(|alert| alert.name == rule.name).count());
    }
}

pub fn write_standbys(view: &View, page: &mut MetricsPage) {
    let claims = view.objects(&PERSISTENT_VOLUME_CLAIMS, None);
    let standbys: Vec<_> = claims.filter_map(|claim| Some((&claim.key, StandbyStatus::of(claim)?))).collect();
    let mut write = |name: &str, help: &str, value: fn(&StandbyStatus) -> u64| {
        page.family(name, "gauge", help);
        for (claim, standby) in &standbys {
            let node = standby.node.as_deref().unwrap_or_default();
            let labels = [("namespace", claim.namespace()), ("persistentvolumeclaim", claim.name()), ("node", node)];
            page.sample(&labels, value(standby));
        }
    };
    write(
        "copepod_volume_standby_timestamp_seconds",
        "The standby of a PVC has all writes from before this time; 0 without a whole standby.",
        |standby| standby.taken.map_or(0, |taken| taken.as_second().unsigned_abs()),
    );
    write(
        "copepod_volume_standby_interval_seconds",
        "The interval at which the standby of a PVC is updated.",
        |standby| standby.interval.map_or(0, |interval| interval.as_secs()),
    );
}
