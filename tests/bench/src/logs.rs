//! A node's search of 500 MB of logs, compared with `grep` on the same files. Both read from the page cache.

use std::{
    fs::{self, File},
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
    process::Command,
    time::Instant,
};

use copepod_api::Timestamp;
use copepod_host::container_logs::{origin::LogOrigin, search::LogSearch};
use copepod_proto::nodes::{LogRequest, LogSearchTerms};

use crate::{
    figures::{Figure, quantile},
    heap,
};

const PODS: usize = 10;
const FILES: [&str; 5] = ["0.log.1", "0.log.2", "0.log.3", "0.log.4", "0.log"];
const FILE_BYTES: usize = 10_000_000;
const ROUNDS: usize = 5;

/// A name, the pattern of the search, and the equivalent for `grep`, which also sees the header of each record.
const PATTERNS: [(&str, &str, &str); 3] = [
    ("a literal", "status=503", "status=503"),
    ("alternatives", "timeout|status=5[0-9]+", "timeout|status=5[0-9]+"),
    ("an anchor", "^ERROR", " F ERROR"),
];

pub fn measure(tell: &mut dyn FnMut(Figure)) {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let dir = temporary.path();
    let pods: Vec<_> = (0..PODS).map(|number| write_pod(dir, number).expect("room for the logs")).collect();

    for (name, pattern, for_grep) in PATTERNS {
        let mut own_times = Vec::new();
        let mut grep_times = Vec::new();
        for _ in 0..ROUNDS {
            let began = Instant::now();
            let n_found = search(dir, &pods, pattern);
            own_times.push(began.elapsed());

            let began = Instant::now();
            let grep = Command::new("grep").env("LC_ALL", "C").args(["-rhE", for_grep]).arg(dir).output();
            grep_times.push(began.elapsed());
            assert_eq!(n_found, count_lines(&grep.expect("grep is installed").stdout), "{pattern}");
        }

        let ratio = quantile(&mut own_times, 0.5).div_duration_f64(quantile(&mut grep_times, 0.5));
        tell(Figure::new(format!("logs: search of 500 MB for {name}"), ratio, "× grep").at_most(3.0));
    }

    heap::begin();
    search(dir, &pods, "status");
    let peak = heap::peak() as f64 / f64::from(1 << 20);
    heap::end();
    tell(Figure::new("logs: peak memory of a search that matches all 500 MB", peak, "MiB").at_most(16.0));
}

/// Returns the number of matching lines.
fn search(data_dir: &Path, pods: &[(LogOrigin, PathBuf)], pattern: &str) -> usize {
    let terms = LogSearchTerms { pattern: pattern.to_owned(), ..LogSearchTerms::default() };
    let request = LogRequest { search: Some(terms), ..LogRequest::default() };
    let mut search = LogSearch::open(request, "bench", data_dir, pods).expect("the logs are readable");
    std::iter::from_fn(|| search.step()).map(|lines| count_lines(&lines)).sum()
}

/// Counts the lines that start with a time, which excludes notices.
fn count_lines(output: &[u8]) -> usize {
    output.split(|byte| *byte == b'\n').filter(|line| line.first().is_some_and(u8::is_ascii_digit)).count()
}

/// Writes an access log in which one request in a thousand fails.
fn write_pod(dir: &Path, number: usize) -> io::Result<(LogOrigin, PathBuf)> {
    let name = format!("web-{number}");
    let log_dir = dir.join(&name);
    fs::create_dir_all(log_dir.join("web"))?;

    let mut request = 0;
    for file in FILES {
        let mut file = BufWriter::new(File::create(log_dir.join("web").join(file))?);
        let mut n_bytes = 0;
        while n_bytes < FILE_BYTES {
            request += 1;
            let at = Timestamp::from_second(1_700_000_000 + request).map_err(io::Error::other)?;
            let (level, status) = if request % 1000 == 0 { ("ERROR", 503) } else { ("INFO", 200) };
            let line =
                format!("{at:.9} stdout F {level} GET /cart/items/{request} status={status} agent=Mozilla/5.0\n");
            file.write_all(line.as_bytes())?;
            n_bytes += line.len();
        }
        file.into_inner()?.sync_all()?;
    }

    Ok((LogOrigin { uid: name.clone(), name, ..LogOrigin::default() }, log_dir))
}
