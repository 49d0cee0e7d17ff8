//! The symptoms of servers: what the leader sees of all, and what each sees of itself.

use std::time::Duration;

use copepod_alerts::{AlertRule, Symptom};
use copepod_api::{Key, Resource};
use copepod_base::disk::DiskBytes;
use copepod_diagnosis::FindingSubject;
use copepod_forecast::KnownServer;
use copepod_membership::start_check::StartProblems;
use copepod_replica::{LogReserveLeft, RaftHealth, RaftMember, Replica};
use copepod_store::LogStall;

pub fn server(name: &str) -> FindingSubject {
    FindingSubject::new(&Key::new(Resource::known("copepod.io", "servers"), "", name), "Server")
}

pub fn known(replica: &Replica) -> Vec<KnownServer> {
    let members = replica.members().into_iter();
    members.map(|it| KnownServer { name: it.name, address: it.address, is_voter: !it.learner }).collect()
}

/// `health` is the leader's, and `leader` its name.
pub fn seen_by_leader(leader: &str, members: &[RaftMember], health: &RaftHealth) -> Vec<Symptom> {
    let is_down = |member: &RaftMember| health.peers.get(&member.id).is_some_and(|peer| peer.is_down);
    let voters = || members.iter().filter(|member| !member.learner);
    let n_voters = voters().count();
    let n_up = voters().filter(|member| !is_down(member)).count();
    let margin = match n_up.saturating_sub(n_voters / 2 + 1) {
        0 => "the quorum is at risk: if one more fails, the cluster stops".to_owned(),
        n => format!("{n} more may fail"),
    };
    let margin = format!("{n_up} of {n_voters} voting servers are up, and {margin}");
    let mut symptoms = Vec::from_iter(health.slow_sync.map(|took| slow_disk(leader, took)));
    for member in members {
        match health.peers.get(&member.id) {
            Some(peer) if peer.is_down && peer.is_silent => symptoms.push(silent(&member.name, &margin)),
            // A new server may take long for its first snapshot.
            Some(peer) if peer.is_down && !member.learner => symptoms.push(lagging(&member.name, &margin)),
            _ => (),
        }
        let peer = health.peers.get(&member.id).filter(|peer| !(peer.is_down && peer.is_silent));
        symptoms.extend(peer.and_then(|peer| peer.slow_sync).map(|took| slow_disk(&member.name, took)));
    }
    symptoms
}

fn silent(name: &str, margin: &str) -> Symptom {
    let cure = format!(
        "check its disk and start it again. If it runs and stays out, as with a copy from before a CA rotation, move its data \
         directory away and join it again. If it is gone for good, run `copepod server remove {name}` and add another"
    );
    Symptom::new(AlertRule::SERVER_DOWN, server(name), format!("the leader does not hear from it; {margin}"), &cure)
}

fn lagging(name: &str, margin: &str) -> Symptom {
    let message = format!("it answers the leader, but does not keep up with the Raft log; {margin}");
    Symptom::new(AlertRule::SERVER_DOWN, server(name), message, "read its log, and check its disk and its network")
}

fn slow_disk(name: &str, took: Duration) -> Symptom {
    let message = format!("its disk is slow: each of the last syncs took {:.1} s or more", took.as_secs_f64());
    let cure = "find what else keeps that disk busy, or move the server's data directory to a faster one";
    Symptom::new(AlertRule::SERVER_DISK_SLOW, server(name), message, cure)
}

/// What no leader can report for this server, or not with its cause.
pub fn seen_by_itself(name: &str, replica: &Replica) -> Option<Symptom> {
    let Some(stall) = replica.progress().stall() else {
        return replica.reserve_left().map(|reserve| writing_to_reserve(name, reserve));
    };
    let (rule, message, cure) = match stall {
        LogStall::DiskFull => {
            (AlertRule::SERVER_DISK_FULL, replica.full_disk()?, "free space on that disk; nothing is lost")
        }
        LogStall::Stuck => (
            AlertRule::SERVER_STALLED,
            stall.to_string(),
            "check the disk of its data directory and the kernel's log; the server resumes when the disk answers",
        ),
        LogStall::NoLeader => (
            AlertRule::QUORUM_LOST,
            "this server has no leader: most servers are down, or it is cut off from them. Without a quorum, pods keep \
             running, but nothing is changed or replaced"
                .to_owned(),
            "run `copepod server list`, and start the servers that are down; if most are gone for good, stop the \
             survivor with the highest revision, and run `copepod server recover` on it",
        ),
        LogStall::Behind => return None,
    };
    Some(Symptom::new(rule, server(name), message, cure))
}

fn writing_to_reserve(name: &str, reserve: LogReserveLeft) -> Symptom {
    let message = format!(
        "its disk is full, and it writes to a reserve of {}. While it leads, new objects are refused; deleting, rolling \
         back and `exec` work",
        DiskBytes(reserve.size)
    );
    let cure = "free space on that disk, for example with `copepod exec POD` or `copepod volume delete COPY`; \
                nothing is lost";
    Symptom::new(AlertRule::SERVER_DISK_FULL, server(name), message, cure)
}

pub fn start_at_risk(name: &str, problems: StartProblems) -> impl Iterator<Item = Symptom> {
    let rules = [(AlertRule::ENCRYPTION_KEY_FAILING, problems.key), (AlertRule::SERVER_FILE_INVALID, problems.file)];
    rules.into_iter().filter_map(move |(rule, it)| it.map(|it| Symptom::new(rule, server(name), it.message, &it.cure)))
}

#[cfg(test)]
mod tests {
    use copepod_replica::RaftPeerHealth;

    use super::*;

    #[test]
    fn the_leader_names_servers_that_are_silent_lag_or_have_slow_disks() {
        let member = |id| RaftMember { id, name: format!("s{id}"), address: String::new(), learner: id == 6 };
        let slow_sync = Some(Duration::from_secs(1));
        let well = RaftPeerHealth { is_down: false, is_silent: false, matched: 1, slow_sync: None };
        let mut health = RaftHealth::default();
        health.slow_sync = slow_sync;
        health.peers.extend([
            (2, RaftPeerHealth { is_down: true, is_silent: true, slow_sync, ..well }),
            (3, RaftPeerHealth { is_down: true, ..well }),
            (4, RaftPeerHealth { is_silent: true, slow_sync, ..well }),
            (5, well),
            (6, RaftPeerHealth { is_down: true, ..well }),
        ]);
        let symptoms = seen_by_leader("s1", &[1, 2, 3, 4, 5, 6].map(member), &health);
        let named: Vec<String> = symptoms.iter().map(|it| format!("{} {}", it.object.name, it.rule.name)).collect();
        assert_eq!(named, ["s1 ServerDiskSlow", "s2 ServerDown", "s3 ServerDown", "s4 ServerDiskSlow"]);
        let (message, _) = symptoms[2].text.as_ref().unwrap();
        assert!(message.contains("does not keep up") && message.contains("3 of 5 voting servers are up"), "{message}");
    }
}
