//! `copepod server list`: asks each server for its own status, so it works without a majority.

use copepod_api::json::set_field;
use serde_json::Value;

use crate::{
    cluster::quorum::{self, VoterState, server_status, stall},
    connection::Client,
    error::CliResult,
    output,
};

pub async fn run(client: &Client) -> CliResult {
    let told = server_status(client).await?;
    let mut members = told["members"].as_array().cloned().unwrap_or_default();
    // Recording a new address needs a quorum.
    let has_moved = |member: &&mut Value| {
        member["name"] == told["name"] && told["address"].is_string() && member["address"] != told["address"]
    };
    let moved = members.iter_mut().find(has_moved).map(|member| {
        set_field(member, ["address"], told["address"].clone());
        told["address"].as_str().unwrap_or_default()
    });

    let answers = quorum::ask_members(client, &members).await;
    print!("{}", table(&members, &answers));
    if answers.contains(&None) && leader(&answers).is_none() {
        eprintln!(
            "note: if {} is only cut off from the unreachable servers, they may still have a quorum; check them before \
             you recover the cluster",
            output::text(&told["name"])
        );
    }

    if let Some(address) = moved.filter(|_| told["leader"].is_null() && members.len() > 1) {
        println!("{address} is a new address; if the other servers have moved too, restart them with --join {address}");
    }
    Ok(())
}

/// `answers` has one entry for each of `members`, in the same order.
fn table(members: &[Value], answers: &[Option<Value>]) -> String {
    let revision = |answer: &Value| answer["revision"].as_u64().unwrap_or_default();
    let leader = leader(answers);
    let leads = |answer: &Value| leader.is_some_and(|leader| std::ptr::eq(leader, answer));
    let newest = leader.map(revision);
    let mut rows = vec![["NAME", "ID", "ROLE", "BEHIND", "VERSION", "ADDRESS"].map(str::to_owned)];
    for (member, answer) in members.iter().zip(answers) {
        let role = match answer {
            _ if member["learner"] == true => "learner",
            Some(answer) if leads(answer) => "leader",
            _ => "voter",
        };
        let behind = match (answer, newest) {
            (None, _) => "unreachable".to_owned(),
            (Some(answer), _) if stall(answer).is_some() => stall(answer).unwrap_or_default().to_owned(),
            (Some(answer), Some(newest)) => newest.saturating_sub(revision(answer)).to_string(),
            (Some(_), None) => "?".to_owned(),
        };
        let version = answer.as_ref().and_then(|answer| answer["version"].as_str()).unwrap_or("-");
        let word = |field: &str| member[field].as_str().unwrap_or_default().to_owned();
        rows.push([
            word("name"),
            member["id"].to_string(),
            role.to_owned(),
            behind,
            version.to_owned(),
            word("address"),
        ]);
    }
    let mut text = output::table(&rows);
    for (member, answer) in members.iter().zip(answers) {
        let Some(answer) = answer else { continue };
        if let Some(why) = answer["diskFull"].as_str() {
            text.push_str(&format!("{why}\n"));
        } else if let Some(why) = answer["stall"]["message"].as_str() {
            text.push_str(&format!("{} is not ready: {why}\n", member["name"].as_str().unwrap_or_default()));
        }
    }
    if answers.iter().flatten().any(|answer| answer["rehearsal"] == true) {
        text.push_str(&format!("{}\n", copepod_api::backups::REHEARSAL_NOTICE));
    }
    text + &revisions_line(members, answers) + &quorum_line(members, answers)
}

/// Without a leader, BEHIND has no numbers, and a recovery needs the server that has the most.
fn revisions_line(members: &[Value], answers: &[Option<Value>]) -> String {
    let known = members.iter().zip(answers).filter_map(|(member, answer)| {
        Some(format!("{} {}", member["name"].as_str()?, answer.as_ref()?["revision"].as_u64()?))
    });
    let known: Vec<String> = known.collect();
    if known.is_empty() || leader(answers).is_some_and(|leader| stall(leader).is_none()) {
        return String::new();
    }
    format!("last revisions: {}\n", known.join(", "))
}

/// A server that was replaced may not know it yet. Then the leader is the one that most servers follow.
fn leader(answers: &[Option<Value>]) -> Option<&Value> {
    let answers = || answers.iter().flatten();
    let n_followers = |leader: &&Value| answers().filter(|answer| answer["leader"]["name"] == leader["name"]).count();
    answers().filter(|answer| answer["leading"] == true).max_by_key(n_followers)
}

fn quorum_line(members: &[Value], answers: &[Option<Value>]) -> String {
    let voters = members.iter().zip(answers).filter(|(member, _)| member["learner"] != true);
    let states: Vec<VoterState> = voters.map(|(_, answer)| VoterState::of(answer.as_ref())).collect();

    format!("{}\n", quorum::describe(&states))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn last_line(learners: &[bool], up: &[bool]) -> String {
        let member = |(id, learner): (usize, &bool)| json!({"name": format!("s{id}"), "id": id, "learner": learner});
        let members: Vec<Value> = learners.iter().enumerate().map(member).collect();
        let answers: Vec<Option<Value>> =
            up.iter().enumerate().map(|(id, up)| up.then(|| json!({"revision": id, "leading": id == 0}))).collect();
        table(&members, &answers).lines().last().unwrap_or_default().to_owned()
    }

    #[test]
    fn a_long_name_does_not_run_into_the_id() {
        let text = table(&[json!({"name": "control-plane-01.example.org", "id": 1})], &[None]);
        assert!(text.contains("control-plane-01.example.org   1 "), "{text}");
    }

    #[test]
    fn a_full_disk_is_named_and_does_not_count_for_quorum() {
        let status = json!({"stall": {"name": "disk-full"}, "diskFull": "the disk of s1 is full"});
        let text = table(&[json!({"name": "s1", "id": 1})], &[Some(status)]);
        for part in [" disk-full ", "\nthe disk of s1 is full\n", "0 of 1 voting servers can write; writes fail"] {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn a_replaced_leader_is_not_shown_as_one_and_a_stalled_server_does_not_count() {
        let members = ["s1", "s2", "s3"].map(|name| json!({"name": name, "id": 1}));
        let mut answers = [("s1", "s2"), ("s2", "s2"), ("s3", "s3")]
            .map(|(name, leader)| json!({"name": name, "leading": name == leader, "leader": {"name": leader}}));
        answers[2]["stall"] = json!({"name": "stalled", "message": "it hangs"});
        let text = table(&members, &answers.map(Some));
        let leaders: Vec<&str> = text.lines().filter(|line| line.contains(" leader ")).collect();
        assert!(matches!(leaders[..], [only] if only.starts_with("s2")), "{text}");
        for part in [" stalled ", "\ns3 is not ready: it hangs\n", "2 of 3 voting servers can write; one more failure"]
        {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn without_a_leader_the_revisions_of_the_survivors_are_shown() {
        let members = ["s1", "s2", "s3"].map(|name| json!({"name": name, "id": 1}));
        let text = |leading: bool| {
            table(&members, &[Some(json!({"revision": 7, "leading": leading})), None, Some(json!({"revision": 9}))])
        };
        assert!(text(false).contains("\nlast revisions: s1 7, s3 9\n"));
        assert!(!text(true).contains("revisions"));
    }

    #[test]
    fn the_last_line_says_how_many_may_fail() {
        let cases: [(&[bool], &[bool], &str); 5] = [
            (&[false], &[true], "one more failure loses quorum"),
            (&[false, false, false], &[true, true, true], "1 can fail"),
            (&[false, false, false], &[true, true, false], "one more failure loses quorum"),
            (&[false, false, false], &[true, false, false], "writes fail until 2"),
            (&[false, false, true], &[true, true, true], "2 of 2 voting servers are reachable; one more failure"),
        ];
        for (learners, up, expected) in cases {
            let line = last_line(learners, up);
            assert!(line.contains(expected), "{learners:?} {up:?}: {line}");
        }
    }
}
