//! Writers and readers on one directory.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use copepod_api::Timestamp;
use copepod_base::disk::DiskPolicy;
use copepod_proto::nodes::{LogRequest, RequestLogTerms};
use tempfile::TempDir;

use crate::{
    RequestLogDirectory, RequestLogReader, RequestLogWriter, enforce_limits,
    names::{LogFileName, LogFileRole, SiteName},
    time,
    writer::SITE_PENDING_BYTES_MIN,
};

const WEB: &str = "ingress/shop/web";
const PATIENCE: Duration = Duration::from_secs(600);

fn writer(dir: &TempDir) -> (RequestLogWriter, Arc<AtomicU64>) {
    let n_dropped = Arc::<AtomicU64>::default();
    (RequestLogWriter::start(RequestLogDirectory::create(dir.path()).unwrap(), n_dropped.clone()).unwrap(), n_dropped)
}

fn write(writer: &RequestLogWriter, owner: &str, route: &str, text: &str) {
    writer.site(owner, route).append(|line| line.extend_from_slice(text.as_bytes()));
    writer.flush(PATIENCE);
}

fn request(owner: &str, route: &str) -> LogRequest {
    let terms = RequestLogTerms { route: route.into(), namespace_uid: owner.into(), ..RequestLogTerms::default() };
    LogRequest { requests: Some(terms), ..LogRequest::default() }
}

/// Returns the notices, and the texts of the lines.
fn drain(reader: &mut RequestLogReader) -> Vec<String> {
    let output = String::from_utf8(std::iter::from_fn(|| reader.step().unwrap()).flatten().collect()).unwrap();
    let lines = output.lines().filter(|line| !line.starts_with("!read "));
    lines.map(|line| line.split_once("Z n1 ").map_or(line, |(_, text)| text).to_owned()).collect()
}

fn open(dir: &TempDir, request: &LogRequest) -> RequestLogReader {
    RequestLogReader::open(dir.path().to_owned(), "n1", request).unwrap()
}

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

/// Returns the path of a file of the site `WEB` of the owner `u`.
fn file(dir: &TempDir, second: i64) -> std::path::PathBuf {
    let name = LogFileName { site: SiteName::new("u", WEB), role: LogFileRole::Lines, time: at(second) };
    dir.path().join(name.to_string())
}

fn lines(lines: &[(i64, &str)]) -> String {
    let line =
        |(second, text): &(i64, &str)| format!("{} {text}\n", str::from_utf8(&time::format(at(*second))).unwrap());
    lines.iter().map(line).collect()
}

#[test]
fn a_log_has_only_the_lines_of_its_route_and_owner() {
    let dir = tempfile::tempdir().unwrap();
    let long = |last: char| format!("httproute/shop/{}{last}", "x".repeat(252));
    let sites = [
        ("u", WEB.into()),
        ("later", WEB.into()),
        ("u", "httproute/shop/web".into()),
        ("u", long('a')),
        ("u", long('b')),
    ];
    let (writer, _) = writer(&dir);
    for (index, (owner, route)) in sites.iter().enumerate() {
        write(&writer, owner, route, &index.to_string());
    }

    for (index, (owner, route)) in sites.iter().enumerate() {
        assert_eq!(drain(&mut open(&dir, &request(owner, route))), [index.to_string()]);
    }
}

#[test]
fn overlapping_files_are_merged_and_filtered() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(file(&dir, 1), lines(&[(1, "a1"), (4, "a4"), (5, "dropped=7")]) + "\0\0\0\n" + &lines(&[(6, "a6")]))
        .unwrap();
    fs::write(file(&dir, 2), lines(&[(2, "b2"), (3, "b3"), (7, "b7")]) + "1970-01-01T00:00:08.000000000Z cut").unwrap();
    let dropped = "!gone node n1 dropped 7 lines up to 1970-01-01T00:00:05Z, because its disk was too slow or full";

    for (since, until, pattern, tail_lines, expected) in [
        (None, None, "", None, vec!["a1", "b2", "b3", "a4", "a6", "b7", dropped]),
        (Some(2), Some(4), "", None, vec!["b2", "b3", "a4"]),
        (None, None, "^b", Some(2), vec!["b3", "b7", dropped]),
        (None, None, "", Some(1), vec!["b7"]),
        (None, None, "", Some(0), vec![]),
    ] {
        let mut asked = LogRequest { since_time: since.map(|it| at(it).to_string()), tail_lines, ..request("u", WEB) };
        let terms = asked.requests.as_mut().unwrap();
        (terms.pattern, terms.until_time) = (pattern.into(), until.map(|it| at(it).to_string()));
        assert_eq!(drain(&mut open(&dir, &asked)), expected, "{asked:?}");
    }
}

#[test]
fn a_follower_reads_each_line_once_while_files_and_gateways_change() {
    let dir = tempfile::tempdir().unwrap();
    let mut reader = open(&dir, &request("u", WEB));
    let writers = [writer(&dir).0, writer(&dir).0];
    let padding = "x".repeat(1000);

    for round in 0..6 {
        let expected: Vec<String> = (0..1000).map(|number| format!("{round} {number} {padding}")).collect();
        let site = writers[usize::from(round == 4)].site("u", WEB);
        expected.iter().for_each(|text| site.append(|line| line.extend_from_slice(text.as_bytes())));
        writers.iter().for_each(|writer| writer.flush(PATIENCE));

        reader.refresh().unwrap();
        assert!(drain(&mut reader) == expected, "round {round}");
    }
    assert!(fs::read_dir(dir.path()).unwrap().count() >= 3);
}

#[test]
fn the_position_of_a_quiet_log_is_the_start_of_the_period() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(file(&dir, 1), lines(&[(1, "earlier")])).unwrap();
    let mut reader = open(&dir, &LogRequest { since_time: Some(at(5).to_string()), ..request("u", WEB) });

    let output = String::from_utf8(std::iter::from_fn(|| reader.step().unwrap()).flatten().collect()).unwrap();
    assert_eq!(output, "!read n1 1970-01-01T00:00:04.999999999Z\n");
}

#[test]
fn a_flood_drops_only_its_own_lines_and_counts_them() {
    let dir = tempfile::tempdir().unwrap();
    let (writer, n_dropped) = writer(&dir);
    let [busy, quiet] = [WEB, "ingress/shop/quiet"].map(|route| writer.site("u", route));

    let stalled = writer.site("u", "ingress/shop/stalled");
    stalled.stall(|| {
        busy.append(|line| line.resize(line.len() + SITE_PENDING_BYTES_MIN, b'x'));
        (0..3).for_each(|_| busy.append(|line| line.push(b'b')));
        quiet.append(|line| line.push(b'q'));
    });
    writer.flush(PATIENCE);

    assert_eq!(n_dropped.load(Ordering::Relaxed), 3);
    assert_eq!(drain(&mut open(&dir, &request("u", "ingress/shop/quiet"))), ["q"]);
    assert!(drain(&mut open(&dir, &request("u", WEB))).last().unwrap().starts_with("!gone node n1 dropped 3 lines"));
}

#[test]
fn lines_that_cannot_be_written_are_counted_in_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let (writer, n_dropped) = writer(&dir);
    let _site = writer.site("u", WEB);
    write(&writer, "u", WEB, "first");
    let path = fs::read_dir(dir.path()).unwrap().next().unwrap().unwrap().path();
    let outside = tempfile::NamedTempFile::new().unwrap();
    fs::write(&outside, lines(&[(1, "outside")])).unwrap();
    fs::remove_file(&path).unwrap();
    std::os::unix::fs::symlink(&outside, &path).unwrap();

    write(&writer, "u", WEB, "second");
    assert_eq!(n_dropped.load(Ordering::Relaxed), 1);
    assert!(drain(&mut open(&dir, &request("u", WEB))).is_empty(), "a link is neither written nor read");

    fs::remove_file(&path).unwrap();
    // The first round may have begun before the link was removed.
    (0..2).for_each(|_| writer.flush(PATIENCE));
    assert!(drain(&mut open(&dir, &request("u", WEB)))[0].starts_with("!gone node n1 dropped 1 lines"));
}

#[test]
fn a_search_of_a_period_reports_removed_lines() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(file(&dir, 1), lines(&[(1, "old")])).unwrap();
    let ended = Timestamp::now() - Duration::from_secs(8 * 24 * 3600);
    fs::File::open(file(&dir, 1)).unwrap().set_modified(ended.into()).unwrap();
    enforce_limits(&RequestLogDirectory::create(dir.path()).unwrap(), DiskPolicy::default(), None).unwrap();

    let since = |time: Option<Timestamp>| {
        drain(&mut open(&dir, &LogRequest { since_time: time.map(|it| it.to_string()), ..request("u", WEB) }))
    };
    assert!(since(Some(at(0)))[0].starts_with("!gone node n1 has removed requests from before "));
    assert!(since(None).is_empty() && since(Some(Timestamp::now())).is_empty());
}
