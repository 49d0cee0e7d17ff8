//! Policies, the bounds of the files, gaps, and queries.

use std::{fs, sync::Arc};

use serde_json::json;

use crate::{webhook::WebhookCursor, *};

/// `USER/GROUP VERB TARGET`, where the target is a path or `GROUP/RESOURCE/NAMESPACE/NAME[:SUBRESOURCE]`.
fn event(text: &str) -> AuditEvent {
    let [who, verb, target] = text.split(' ').collect::<Vec<_>>()[..] else { panic!("{text}") };
    let (user, group) = who.split_once('/').unwrap_or((who, "people"));
    let mut event = AuditEvent::begin(verb, target);
    (event.user.username, event.user.groups) = (user.into(), vec![group.into()]);
    event.stage_timestamp = event.request_received_timestamp.clone();
    if let Some(object) = target.strip_prefix('@') {
        let (path, subresource) = object.split_once(':').unwrap_or((object, ""));
        event.object_ref = Some(AuditObjectRef { subresource: subresource.into(), ..AuditObjectRef::of_path(path) });
    }
    event
}

fn policy(rules: &str) -> Result<AuditPolicy, String> {
    AuditPolicy::parse(&format!("\u{feff}apiVersion: audit.k8s.io/v1\r\nkind: Policy\r\nrules: [{rules}]\r\n"))
}

fn open(directory: &tempfile::TempDir, bytes: u64) -> Arc<AuditLog> {
    AuditLog::open(directory.path(), &AuditSettings { bytes, ..AuditSettings::default() }).unwrap()
}

fn found(log: &AuditLog, query: AuditQuery) -> Vec<String> {
    let events = log.search(&AuditQuery { limit: 10_000, ..query }).unwrap().events;
    let shown = |it: &AuditEvent| it.annotations.get(GAP_ANNOTATION).cloned().unwrap_or(it.user.username.to_string());
    events.iter().rev().map(shown).collect()
}

#[test]
fn by_default_people_secrets_shells_and_refusals_are_recorded() {
    let policy = AuditPolicy::default();
    for (request, is_recorded) in [
        ("ann list @/pods/shop/", true),
        ("ann get /apis/apps/v1", false),
        ("ann get /copepod/v1/backup", true),
        ("ci/system:serviceaccounts list @/pods/shop/", false),
        ("ci/system:serviceaccounts get @/secrets/shop/db", true),
        ("ci/system:serviceaccounts create @/pods/shop/web:exec", true),
        ("n1/system:nodes get @/nodes//n1", false),
    ] {
        let mut event = event(request);
        assert_eq!(policy.rule_for(&event).is_some(), is_recorded, "{request}");
        event.response_status = json!({"code": 403});
        assert!(policy.rule_for(&event).is_some(), "{request}");
    }
}

#[test]
fn rules_match_as_in_kubernetes() {
    for (rule, request, matches) in [
        ("resources: [{resources: [pods]}]", "a get @/pods/d/p:log", false),
        ("resources: [{resources: ['pods/*']}]", "a get @/pods/d/p:log", true),
        ("resources: [{resources: ['pods/*']}]", "a get @/pods/d/p", true),
        ("resources: [{group: apps, resources: ['*/scale']}]", "a get @apps/deployments/d/p:scale", true),
        ("resources: [{group: apps}]", "a get @/pods/d/p", false),
        ("resources: [{resources: [pods], resourceNames: [q]}]", "a get @/pods/d/p", false),
        ("namespaces: ['']", "a get @/nodes//n", true),
        ("namespaces: ['']", "a get /version", false),
        ("nonResourceURLs: ['/api*']", "a get /apis?x=1", true),
        ("nonResourceURLs: ['*']", "a get @/pods/d/p", false),
        ("users: [a], verbs: [list]", "a get @/pods/d/p", false),
    ] {
        let policy = policy(&format!("{{level: Request, {rule}}}")).unwrap();
        assert_eq!(policy.rule_for(&event(request)).is_some(), matches, "{rule}: {request}");
    }
}

#[test]
fn a_mistake_in_a_policy_is_named() {
    for (rules, why) in [
        ("", "at least one rule"),
        ("{level: None}, {level: None, user: [a]}", "rules[1]: unknown field `user`"),
        ("{level: All}", "unknown variant `All`"),
        ("{users: [a]}", "missing field `level`"),
        ("{level: None, nonResourceURLs: ['/a*/b']}", "nonResourceURLs"),
        ("{level: None, nonResourceURLs: [/a], namespaces: [a]}", "both"),
    ] {
        let error = policy(rules).unwrap_err();
        assert!(error.contains(why), "{error}");
    }
}

#[test]
fn everybody_who_could_have_read_a_secret_is_found() {
    let directory = tempfile::tempdir().unwrap();
    let log = open(&directory, 1 << 20);
    for request in [
        "get get @/secrets/shop/db",
        "other get @/secrets/shop/tls",
        "list list @/secrets/shop/",
        "elsewhere list @/secrets/blog/",
        "everywhere watch @/secrets//",
        "map get @/configmaps/shop/db",
        "backup get /copepod/v1/backup",
    ] {
        log.record(&event(request));
    }
    let mut apply = event("apply post /copepod/v1/apply");
    apply.annotations.insert(OBJECTS_ANNOTATION.into(), "apps/deployments/shop/web,/secrets/shop/db".into());
    log.record(&apply);
    let query = AuditQuery { object: AuditObjectRef::of_path("/secrets/shop/db"), ..AuditQuery::default() };
    assert_eq!(found(&log, query), ["get", "list", "everywhere", "backup", "apply"]);
    assert!(log.search(&AuditQuery { limit: 2, ..AuditQuery::default() }).unwrap().has_more);
}

#[test]
fn the_files_are_bounded_and_readers_learn_what_was_removed() {
    let directory = tempfile::tempdir().unwrap();
    let log = open(&directory, 64 << 10);
    let write = |count: usize| {
        for _ in 0..count {
            log.record(&event("ann get @/pods/d/p"));
            log.flush(false);
        }
    };
    write(1);
    let (_, cursor) = log.read_batch(WebhookCursor::default(), 1 << 20).unwrap();
    let (events, cursor) = log.read_batch(cursor, 1 << 20).unwrap();
    assert_eq!((events.len(), log.read_batch(cursor, 1 << 20).unwrap().0.len()), (1, 0));
    write(1000);
    let n_bytes: u64 = fs::read_dir(directory.path()).unwrap().map(|it| it.unwrap().metadata().unwrap().len()).sum();
    assert!((50 << 10..65 << 10).contains(&n_bytes), "{n_bytes}");
    assert!(log.search(&AuditQuery { limit: 10_000, ..AuditQuery::default() }).unwrap().begins.is_some());
    assert_eq!(log.problem(), None);
    log.read_batch(cursor, 1 << 20).unwrap();
    assert!(log.problem().unwrap().contains("before the webhook had received them"));
}

#[test]
fn a_crash_and_a_flood_leave_a_gap_event() {
    let directory = tempfile::tempdir().unwrap();
    open(&directory, 1 << 20).close();
    assert!(found(&open(&directory, 1 << 20), AuditQuery::default()).is_empty());
    fs::write(directory.path().join("audit-0000000001.log"), "{\"torn").unwrap();
    let log = open(&directory, 16 << 20);
    (0..5000).for_each(|_| log.record(&event("system:anonymous get /x")));
    log.record(&event("ann get /x"));
    let all = found(&log, AuditQuery { user: "ann".into(), ..AuditQuery::default() });
    assert!(all[0].contains("did not shut down cleanly") && all.contains(&"ann".to_owned()), "{all:?}");
    assert!(all.iter().any(|line| line.contains("without valid credentials")), "{all:?}");
}

#[test]
fn gaps_crowd_out_no_event_and_a_pause_is_one() {
    let directory = tempfile::tempdir().unwrap();
    let log = open(&directory, 1 << 20);
    let mut early = event("ann get /x");
    early.request_received_timestamp = "2001".to_owned();
    log.record(&early);
    (0..200).for_each(|number| log.note_gap(format!("gap {number}")));
    let answer = log.search(&AuditQuery { limit: 1, ..AuditQuery::default() }).unwrap();
    assert!(!answer.has_more && !answer.events.last().unwrap().is_gap());
    assert_eq!(found(&log, AuditQuery { until: "2002".to_owned(), ..AuditQuery::default() }), ["ann", "gap 0"]);
    log.close();

    AuditLog::mark_turned_off(directory.path());
    let all = found(&open(&directory, 1 << 20), AuditQuery::default());
    assert!(all.last().unwrap().starts_with("the audit log was turned off; events after 2"), "{all:?}");
}

#[test]
fn an_event_has_a_version_4_uuid_and_a_time_with_microseconds() {
    let event = AuditEvent::begin("get", "/");
    let groups: Vec<&str> = event.audit_id.split('-').collect();
    assert_eq!(groups.iter().map(|group| group.len()).collect::<Vec<_>>(), [8, 4, 4, 4, 12]);
    assert!(groups[2].starts_with('4') && groups[3].starts_with(['8', '9', 'a', 'b']), "{groups:?}");
    let time = event.request_received_timestamp;
    assert_eq!(copepod_api::time::rfc3339_micro(time.parse().unwrap()), time);
}
