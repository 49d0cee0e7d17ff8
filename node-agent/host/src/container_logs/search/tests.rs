//! Searches of log files in a temporary directory.

use std::fs;

use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::*;

fn pod(name: &str, job: &str) -> Pod {
    let owner = json!({"apiVersion": "batch/v1", "kind": "Job", "name": job, "uid": "o", "controller": true});
    let metadata = json!({
        "namespace": "d", "name": name, "uid": name, "labels": {"job": job}, "ownerReferences": [owner],
        "creationTimestamp": "1970-01-01T00:00:00Z",
    });
    serde_json::from_value(json!({"metadata": metadata})).unwrap()
}

/// Writes records, each given as its second and what follows the time.
fn write_log(path: &Path, records: &[(i64, &str)]) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    let mut file = fs::File::create(path).unwrap();
    for (second, rest) in records {
        writeln!(file, "{} {rest}", at_second(*second)).unwrap();
    }
}

fn request(terms: LogSearchTerms) -> LogRequest {
    LogRequest { namespace: "d".into(), search: Some(terms), ..LogRequest::default() }
}

/// Returns the lines without their first word. The pod `live` exists.
fn search(dir: &Path, request: LogRequest) -> Vec<String> {
    let live = [(LogOrigin::of(&pod("live", "mail-29970002")), dir.join("live"))];
    let mut search = LogSearch::open(request, "n1", dir, &live).unwrap();
    let output = String::from_utf8(std::iter::from_fn(|| search.step()).flatten().collect()).unwrap();
    output.lines().map(|line| line.split_once(' ').unwrap().1.to_owned()).collect()
}

#[test]
fn a_search_of_blocks_finds_what_a_search_of_lines_finds() {
    let dir = tempfile::tempdir().unwrap();
    let mut lines: Vec<String> = (0..4000).map(|number| format!("{number} status={}", number % 7)).collect();
    lines.extend([String::new(), "x".repeat(100_000), "Ärger".to_owned()]);
    let records: Vec<String> = lines.iter().map(|line| format!("stdout F {line}")).collect();
    write_log(&dir.path().join("live/c/0.log"), &Vec::from_iter(records.iter().map(|it| (1, it.as_str()))));

    for pattern in
        ["", "=5", "^77 ", r"\A1.*3\z", "^$", "stdout", "1970", r"3\s+\d", "9[^x]*5$", "^(y+)?12", "(?i)^ä|x$"]
    {
        let regex = regex::Regex::new(pattern).unwrap();
        let expected = lines.iter().filter(|line| regex.is_match(line)).map(|line| format!("live/c {line}"));
        let found = search(dir.path(), request(LogSearchTerms { pattern: pattern.into(), ..Default::default() }));
        assert!(found.into_iter().eq(expected), "{pattern}");
    }
}

#[test]
fn a_match_may_span_records_and_files() {
    let dir = tempfile::tempdir().unwrap();
    write_log(&dir.path().join("live/c/0.log.1"), &[(1, "stdout P a nee")]);
    write_log(&dir.path().join("live/c/0.log"), &[(2, "stderr F hay"), (3, "stdout F dle"), (4, "stdout P needle")]);

    let found = search(dir.path(), request(LogSearchTerms { pattern: "needle".into(), ..Default::default() }));
    assert_eq!(found, ["live/c a needle", "live/c needle"]);
}

#[test]
fn earlier_pods_and_runs_are_merged_until_they_are_reported_as_gone() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    for (name, job) in [("old", "mail-29970001"), ("other", "mail")] {
        write_log(&dir.join(name).join("c/0.log"), &[(1, "stdout F 1"), (3, "stdout F 3")]);
        retained::retain_logs(dir, &pod(name, job), &dir.join(name), at_second(3)).unwrap();
    }
    write_log(&dir.join("live/c/0.log"), &[(2, "stdout F 2")]);
    write_log(&dir.join("live/c/2.log"), &[(5, "stdout F 5")]);
    retained::retain_run(dir, &pod("live", "mail-29970002"), &dir.join("live"), "c", 0, at_second(4)).unwrap();

    let mail = LogSearchTerms { owners: vec!["CronJob/mail".into()], ..Default::default() };
    assert_eq!(search(dir, request(mail.clone())), ["old/c 1", "live/c 2", "old/c 3", "live/c 5"]);
    let until = request(LogSearchTerms { until_time: Some(rfc3339(at_second(3))), ..mail.clone() });
    assert_eq!(search(dir, LogRequest { since_time: Some(rfc3339(at_second(2))), ..until }), ["live/c 2", "old/c 3"]);
    let labelled = LogSearchTerms { label_selector: "job=mail".into(), ..Default::default() };
    assert_eq!(search(dir, request(labelled)), ["other/c 1", "other/c 3"]);
    assert!(search(dir, LogRequest { namespace: "e".into(), ..request(mail.clone()) }).is_empty());
    assert!(search(dir, LogRequest { namespace_created: Some(1), ..request(mail.clone()) }).is_empty());

    retained::shrink(dir, 0).unwrap();
    let gone = "node n1 has removed logs from before 1970-01-01T00:00:04Z because of their age or size";
    assert_eq!(search(dir, request(mail.clone())), [gone, "live/c 5"]);
    assert_eq!(search(dir, LogRequest { since_time: Some(rfc3339(at_second(5))), ..request(mail) }), ["live/c 5"]);
}

#[test]
fn a_deleted_manual_run_belongs_to_its_cron_job() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let mut manual = pod("manual", "any-name");
    manual.metadata.annotations = Some([("copepod.io/cron-job".to_owned(), "mail".to_owned())].into());
    write_log(&dir.join("manual/c/0.log"), &[(1, "stdout F sent")]);
    retained::retain_logs(dir, &manual, &dir.join("manual"), at_second(2)).unwrap();

    let mail = LogSearchTerms { owners: vec!["CronJob/mail".into()], ..Default::default() };
    assert_eq!(search(dir, request(mail)), ["manual/c sent"]);
}

#[test]
fn rotation_is_reported_only_if_it_affects_the_period() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["0.log.1", "0.log.2", "0.log.3", "0.log.4", "0.log"] {
        write_log(&dir.path().join("live/c").join(name), &[(9, "stdout F hay")]);
    }

    let all = request(LogSearchTerms { pattern: "needle".into(), ..Default::default() });
    let gone = "the log of live/c was rotated; lines before 1970-01-01T00:00:09Z may be gone";
    assert_eq!(search(dir.path(), all.clone()), [gone]);
    assert!(search(dir.path(), LogRequest { since_time: Some(rfc3339(at_second(9))), ..all }).is_empty());
}
