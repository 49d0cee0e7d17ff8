//! The usage history: CPU, memory and restarts of workloads and nodes, and requests of routes, for 30 days.
//!
//! Two files of fixed size hold it, one with a row for each minute of the last day, the other with a row for each half
//! hour. A row has all series of its interval, compressed, in the slot that its time points to. So there is no index,
//! nothing to recover after a crash and nothing to delete, and a sample dirties a few pages however many series it has.
//! The files are sparse: a small cluster uses one page of each slot.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    fmt::Write,
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::Path,
    sync::{Mutex, PoisonError},
};

use copepod_api::{Key, RequestCounts, Resource, Status, StatusResult, Timestamp};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use serde::{Serialize, ser::SerializeMap};

const VERSION: &str = "1";

/// The seconds that a row covers, and the name of its file.
const RESOLUTIONS: [(i64, &str); 2] = [(60, "minutes"), (1800, "half-hours")];

/// A day or 30 days, and the interval under way.
const N_SLOTS: i64 = 1441;

/// Room for about 700 series. Both files together have 45 MiB.
const SLOT_BYTES: usize = 16 << 10;

/// The length and the checksum of what follows.
const HEADER_BYTES: usize = 8;

/// More series never fit into a slot.
const SERIES_MAX: usize = 4000;

/// The points of one answer, in all series together.
const POINTS_MAX: usize = 30_000;

/// What is measured.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UsageSeries {
    pub key: Key,
    /// Tells the namespace from earlier ones of its name. Empty for nodes.
    pub namespace_uid: String,
}

/// One series over an interval. Means are over the time in which it was measured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct UsagePoint {
    pub samples: u64,
    pub cpu_microcores: u64,
    pub cpu_microcores_max: u64,
    pub memory_bytes: u64,
    pub memory_bytes_max: u64,
    /// The part of `memory_bytes` that eviction does not count. A sample has it, but the history does not keep it.
    #[serde(skip)]
    pub cache_bytes: u64,
    pub restarts: u64,
    #[serde(flatten, serialize_with = "serialize_traffic")]
    pub traffic: RequestCounts,
}

/// Clients get quantiles instead of buckets.
fn serialize_traffic<S: serde::Serializer>(traffic: &RequestCounts, serializer: S) -> Result<S::Ok, S::Error> {
    let mut map = serializer.serialize_map(None)?;
    map.serialize_entry("requests", &traffic.requests)?;
    map.serialize_entry("errors", &traffic.errors)?;
    map.serialize_entry("abandoned", &traffic.abandoned)?;
    for (name, share) in [("secondsP50", 0.5), ("secondsP95", 0.95), ("secondsP99", 0.99)] {
        if let Some(seconds) = traffic.quantile(share) {
            map.serialize_entry(name, &seconds)?;
        }
    }
    map.end()
}

impl UsagePoint {
    /// Adds what something else has used at the same time.
    pub fn add(&mut self, other: &UsagePoint) {
        let mut sums = self.numbers();
        sums.iter_mut().zip(other.numbers()).for_each(|(sum, number)| *sum = sum.saturating_add(number));
        let mut traffic = self.traffic;
        traffic.add(&other.traffic);
        let cache_bytes = self.cache_bytes.saturating_add(other.cache_bytes);
        *self = UsagePoint { samples: self.samples.max(other.samples), cache_bytes, ..UsagePoint::of(sums, traffic) };
    }

    /// Extends the interval by another one.
    fn extend(&mut self, later: &UsagePoint) {
        let earlier = *self;
        self.add(later);
        self.samples = earlier.samples.saturating_add(later.samples);
        let share = later.samples as f64 / self.samples.max(1) as f64;
        let mean = |earlier: u64, later: u64| (earlier as f64 * (1.0 - share) + later as f64 * share).round() as u64;
        self.cpu_microcores = mean(earlier.cpu_microcores, later.cpu_microcores);
        self.memory_bytes = mean(earlier.memory_bytes, later.memory_bytes);
        self.cpu_microcores_max = earlier.cpu_microcores_max.max(later.cpu_microcores_max);
        self.memory_bytes_max = earlier.memory_bytes_max.max(later.memory_bytes_max);
        self.cache_bytes = 0;
    }

    /// Those of resources as they are stored, with memory in KiB.
    fn numbers(&self) -> [u64; 6] {
        let kib = |bytes: u64| bytes.saturating_add(512) >> 10;
        let UsagePoint { samples, cpu_microcores, cpu_microcores_max, restarts, .. } = *self;
        [samples, cpu_microcores, cpu_microcores_max, kib(self.memory_bytes), kib(self.memory_bytes_max), restarts]
    }

    fn of(numbers: [u64; 6], traffic: RequestCounts) -> UsagePoint {
        let [samples, cpu_microcores, cpu_microcores_max, memory, memory_max, restarts] = numbers;
        let [memory_bytes, memory_bytes_max] = [memory, memory_max].map(|kib| kib.saturating_mul(1024));
        UsagePoint {
            samples,
            cpu_microcores,
            cpu_microcores_max,
            memory_bytes,
            memory_bytes_max,
            cache_bytes: 0,
            restarts,
            traffic,
        }
    }

    /// Zeros at the end are left out.
    fn write(&self, line: &mut String) {
        let RequestCounts { requests, errors, abandoned, by_duration } = self.traffic;
        let all =
            [&self.numbers()[..], &[requests, errors, abandoned], &by_duration, &[self.cache_bytes >> 10]].concat();
        let length = all.iter().rposition(|number| *number > 0).map_or(0, |last| last + 1);
        all[..length].iter().for_each(|number| _ = write!(line, " {number}"));
    }

    fn read<'a>(mut words: impl Iterator<Item = &'a str>) -> UsagePoint {
        let mut next = |_| words.next().and_then(|word| word.parse().ok()).unwrap_or(0);
        let numbers = std::array::from_fn(&mut next);
        let [requests, errors, abandoned] = std::array::from_fn(&mut next);
        let traffic = RequestCounts { requests, errors, abandoned, by_duration: std::array::from_fn(&mut next) };
        let [cache_kib] = std::array::from_fn(next);
        UsagePoint { cache_bytes: cache_kib.saturating_mul(1024), ..UsagePoint::of(numbers, traffic) }
    }
}

/// All series at one moment, or over one interval.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UsageRow {
    /// In seconds since 1970.
    pub at: i64,
    /// Series were left out for lack of room.
    pub is_partial: bool,
    pub points: Vec<(UsageSeries, UsagePoint)>,
}

impl UsageRow {
    /// The row as it is stored and sent. If it does not fit into a slot, each namespace keeps its largest series, and
    /// equally many of them.
    pub fn encode(&self) -> io::Result<Vec<u8>> {
        let mut ranked: Vec<_> = self.points.iter().collect();
        ranked.sort_by_key(|(_, it)| Reverse(it.memory_bytes_max.max(it.traffic.requests.saturating_mul(1 << 20))));
        let mut counts = BTreeMap::<&str, usize>::new();
        let mut ranked: Vec<_> = (ranked.into_iter())
            .map(|entry| (*counts.entry(entry.0.key.namespace()).and_modify(|n| *n += 1).or_default(), entry))
            .collect();
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.truncate(SERIES_MAX);
        loop {
            let is_partial = self.is_partial || ranked.len() < self.points.len();
            let mut text = format!("{VERSION} {} {is_partial}", self.at);
            let mut kept: Vec<_> = ranked.iter().map(|(_, entry)| *entry).collect();
            kept.sort_by(|one, other| one.0.cmp(&other.0));
            for (UsageSeries { key, namespace_uid }, point) in kept {
                let Resource { group, plural } = &key.resource;
                let _ = write!(text, "\n{} {plural} {} {group} {namespace_uid}", key.namespace(), key.name());
                point.write(&mut text);
            }
            let packed = zstd::bulk::compress(text.as_bytes(), 3)?;
            let room = SLOT_BYTES - HEADER_BYTES;
            if packed.len() <= room {
                let header = [packed.len() as u32, crc32c::crc32c(&packed)].map(u32::to_le_bytes);
                return Ok([header.as_flattened(), &packed].concat());
            }
            ranked.truncate(ranked.len() * room / packed.len() * 19 / 20);
        }
    }

    /// The series for whose namespace, plural and name `selects` holds. `None` for an empty or damaged slot.
    pub fn decode(slot: &[u8], selects: &dyn Fn([&str; 3]) -> bool) -> Option<UsageRow> {
        let (length, rest) = slot.split_first_chunk::<4>()?;
        let (checksum, rest) = rest.split_first_chunk::<4>()?;
        let packed = rest.get(..u32::from_le_bytes(*length) as usize)?;
        if packed.is_empty() || crc32c::crc32c(packed) != u32::from_le_bytes(*checksum) {
            return None;
        }
        let text = String::from_utf8(zstd::decode_all(packed).ok()?).ok()?;
        let mut lines = text.lines().map(|line| line.split(' '));
        let mut header = lines.next()?;
        header.next().filter(|version| *version == VERSION)?;
        let (at, is_partial) = (header.next()?.parse().ok()?, header.next()?.parse().ok()?);
        let mut points = Vec::new();
        for mut words in lines {
            let [namespace, plural, name] = [words.next()?, words.next()?, words.next()?];
            if selects([namespace, plural, name]) {
                let key = Key::new(Resource::new(words.next()?, plural), namespace, name);
                let series = UsageSeries { key, namespace_uid: words.next()?.to_owned() };
                points.push((series, UsagePoint::read(words)));
            }
        }
        Some(UsageRow { at, is_partial, points })
    }
}

/// A question to the usage history.
pub struct UsageQuery<'a> {
    pub since: Timestamp,
    pub until: Timestamp,
    /// The most points for each series.
    pub n_points: i64,
    /// By namespace, plural and name. It is asked first, because it is cheap.
    pub selects: &'a dyn Fn([&str; 3]) -> bool,
    /// The key under which a series is reported; `None` leaves it out. Series with the same key are added up.
    pub reported_as: &'a mut dyn FnMut(&UsageSeries) -> Option<Key>,
}

#[derive(Debug, Default)]
pub struct UsageAnswer {
    /// In seconds: the interval of the question, widened to whole rows, and what a point covers.
    pub since: i64,
    pub until: i64,
    pub step: i64,
    /// The start of the first row that was found.
    pub first: Option<i64>,
    pub n_rows: i64,
    pub n_rows_missing: i64,
    pub is_partial: bool,
    /// The points of each series, by the start of their interval.
    pub series: BTreeMap<Key, BTreeMap<i64, UsagePoint>>,
}

pub struct UsageHistory {
    files: Mutex<[File; 2]>,
}

impl UsageHistory {
    pub(crate) fn open(directory: &Path) -> io::Result<UsageHistory> {
        let [fine, coarse] = RESOLUTIONS.map(|(_, name)| open_rows(&directory.join(format!("usage-{name}"))));
        Ok(UsageHistory { files: Mutex::new([fine?, coarse?]) })
    }

    /// Adds a sample to the rows that its time is in. Blocks.
    pub fn add(&self, sample: &UsageRow) -> io::Result<()> {
        let files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        for (file, (step, _)) in files.iter().zip(RESOLUTIONS) {
            let at = sample.at - sample.at.rem_euclid(step);
            let row = read_row(file, at, step, &|_| true)?.unwrap_or_default();
            let mut points: BTreeMap<UsageSeries, UsagePoint> = row.points.into_iter().collect();
            sample.points.iter().for_each(|(series, point)| points.entry(series.clone()).or_default().extend(point));
            let (is_partial, points) = (row.is_partial || sample.is_partial, points.into_iter().collect());
            file.write_all_at(&UsageRow { at, is_partial, points }.encode()?, offset(at, step))?;
        }
        Ok(())
    }

    /// Blocks.
    pub fn read(&self, query: UsageQuery<'_>, now: Timestamp) -> StatusResult<UsageAnswer> {
        let oldest = |step: i64| now.as_second() - now.as_second().rem_euclid(step) - (N_SLOTS - 1) * step;
        let resolution = usize::from(query.since.as_second() < oldest(RESOLUTIONS[0].0));
        let (row_step, _) = RESOLUTIONS[resolution];
        let since = query.since.as_second().max(oldest(row_step));
        let since = since - since.rem_euclid(row_step);
        // A row that begins at `until` is not part of the interval, unless that is the present.
        let end = query.until.as_second().min(now.as_second()) + i64::from(query.until >= now);
        let n_rows = ((end - since + row_step - 1) / row_step).max(0);
        let step = ((n_rows - 1) / query.n_points.max(1) + 1).max(1) * row_step;
        let mut answer = UsageAnswer { since, until: since + n_rows * row_step, step, ..UsageAnswer::default() };
        let mut n_points = 0;
        for at in (0..n_rows).map(|n| since + n * row_step) {
            let files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
            let row = read_row(&files[resolution], at, row_step, query.selects);
            drop(files);
            let unreadable = |error| Status::internal(format!("this server's usage history cannot be read: {error}"));
            let Some(row) = row.map_err(unreadable)? else { continue };
            answer.first.get_or_insert(at);
            answer.n_rows += 1;
            answer.is_partial |= row.is_partial;
            let mut sums = BTreeMap::<Key, UsagePoint>::new();
            for (series, point) in &row.points {
                if let Some(key) = (query.reported_as)(series) {
                    sums.entry(key).or_default().add(point);
                }
            }
            for (key, sum) in sums {
                let point = answer.series.entry(key).or_default().entry(at - (at - since) % step).or_default();
                n_points += usize::from(point.samples == 0);
                point.extend(&sum);
            }
            if n_points > POINTS_MAX {
                let why = format!("the answer has more than {POINTS_MAX} points; select fewer objects or points");
                return Err(Status::too_large(why));
            }
        }
        answer.n_rows_missing = n_rows - answer.n_rows;
        Ok(answer)
    }
}

fn offset(at: i64, step: i64) -> u64 {
    at.div_euclid(step).rem_euclid(N_SLOTS).unsigned_abs() * SLOT_BYTES as u64
}

fn open_rows(path: &Path) -> io::Result<File> {
    let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;

    // Otherwise the first read after each write is a write too. Only the owner of the file may set this.
    let _ = fcntl(&file, FcntlArg::F_SETFL(OFlag::O_NOATIME));
    Ok(file)
}

/// `None` if the slot has no row, or that of another time.
fn read_row(file: &File, at: i64, step: i64, selects: &dyn Fn([&str; 3]) -> bool) -> io::Result<Option<UsageRow>> {
    let mut slot = vec![0; SLOT_BYTES];
    // Short only at the end of the file.
    let length = file.read_at(&mut slot, offset(at, step))?;
    Ok(UsageRow::decode(&slot[..length], selects).filter(|row| row.at == at))
}

#[cfg(test)]
mod tests {
    use copepod_api::resource::DEPLOYMENTS;

    use super::*;

    const DAY: i64 = 86_400;

    fn series(namespace: &str, name: &str, cpu: u64, mib: u64) -> (UsageSeries, UsagePoint) {
        let series = UsageSeries { key: Key::new(DEPLOYMENTS, namespace, name), namespace_uid: "u".into() };
        (series, UsagePoint::of([1, cpu, cpu, mib << 10, mib << 10, 1], RequestCounts::default()))
    }

    fn read(history: &UsageHistory, [since, until, now]: [i64; 3], n_points: i64) -> UsageAnswer {
        let [since, until, now] = [since, until, now].map(|second| Timestamp::from_second(second).unwrap());
        let reported_as = &mut |series: &UsageSeries| Some(series.key.clone());
        history.read(UsageQuery { since, until, n_points, selects: &|_| true, reported_as }, now).unwrap()
    }

    /// `START:MEAN/MAX CPU, MAX MiB, RESTARTS` of each point.
    fn points(answer: &UsageAnswer) -> Vec<String> {
        let point = |(at, it): (&i64, &UsagePoint)| {
            format!(
                "{at}:{}/{} {} {}",
                it.cpu_microcores,
                it.cpu_microcores_max,
                it.memory_bytes_max >> 20,
                it.restarts
            )
        };
        answer.series.values().flatten().map(point).collect()
    }

    #[test]
    fn a_peak_outlives_its_minute_and_a_gap_stays_a_gap() {
        let directory = tempfile::tempdir().unwrap();
        let history = UsageHistory::open(directory.path()).unwrap();
        for (at, cpu, mib) in [(0, 100, 1), (15, 300, 9), (60, 200, 1), (180, 600, 1)] {
            history.add(&UsageRow { at, is_partial: false, points: vec![series("d", "web", cpu, mib)] }).unwrap();
        }
        let history = UsageHistory::open(directory.path()).unwrap();
        let minutes = read(&history, [0, 180, 180], 100);
        assert_eq!(points(&minutes), ["0:200/300 9 2", "60:200/200 1 1", "180:600/600 1 1"]);
        assert_eq!((minutes.step, minutes.n_rows_missing), (60, 1));
        assert_eq!(points(&read(&history, [60, 180, 999], 100)), ["60:200/200 1 1"]);
        assert_eq!(points(&read(&history, [0, 240, 999], 1)), ["0:300/600 9 4"]);
        assert_eq!(points(&read(&history, [0, 240, 29 * DAY], 100)), ["0:300/600 9 4"]);
        for [since, now] in [[0, 31 * DAY], [N_SLOTS * 60, N_SLOTS * 60]] {
            assert!(read(&history, [since, now, now], 100).series.is_empty(), "a slot's former row is not the present");
        }
    }

    #[test]
    fn response_times_add_up_over_samples_and_a_line_without_them_has_none() {
        let directory = tempfile::tempdir().unwrap();
        let history = UsageHistory::open(directory.path()).unwrap();
        for (at, bucket, requests) in [(0, 0, 90), (15, 9, 6), (600, 14, 4)] {
            let (series, mut point) = series("d", "web", 0, 0);
            point.traffic = RequestCounts { requests, abandoned: 1, ..RequestCounts::default() };
            point.traffic.by_duration[bucket] = requests;
            history.add(&UsageRow { at, is_partial: false, points: vec![(series, point)] }).unwrap();
        }
        let answer = read(&history, [0, 900, 9 * DAY], 1);
        let sum = serde_json::json!(answer.series.values().flatten().next().unwrap().1);
        assert_eq!([&sum["requests"], &sum["abandoned"]], [100, 3]);
        assert!(sum["secondsP50"].as_f64() < Some(0.001) && sum["secondsP99"] == 30.0, "{sum}");
        let older = serde_json::json!(UsagePoint::read("1 0 0 0 0 0 7 2".split(' ')));
        assert!(older["requests"] == 7 && older["errors"] == 2 && older.get("secondsP50").is_none(), "{older}");
    }

    #[test]
    fn a_damaged_row_is_lost_alone() {
        let directory = tempfile::tempdir().unwrap();
        let history = UsageHistory::open(directory.path()).unwrap();
        let add =
            |at| history.add(&UsageRow { at, is_partial: false, points: vec![series("d", "web", 5, 1)] }).unwrap();
        [0, 60].into_iter().for_each(add);
        history.files.lock().unwrap()[0].write_all_at(b"torn", 20).unwrap();
        assert_eq!(points(&read(&history, [0, 99, 99], 9)), ["60:5/5 1 1"]);
        add(30);
        assert_eq!(points(&read(&history, [0, 99, 99], 9)), ["0:5/5 1 1", "60:5/5 1 1"]);
    }

    #[test]
    fn a_row_has_a_fixed_size_and_no_namespace_displaces_another() {
        let noise = |n: u64| n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 44;
        let many = |namespace: &'static str, count: u64, mib: u64| {
            (0..count).map(move |n| {
                let (series, _) = series(namespace, &format!("service-{:x}", noise(n)), 0, 0);
                let [cpu, cpu_max, memory, memory_max] = [2, 3, 5, 7].map(|factor| noise(n.pow(2) * factor + factor));
                (
                    series,
                    UsagePoint::of([120, cpu, cpu_max, memory, (mib << 10) + memory_max, 0], RequestCounts::default()),
                )
            })
        };
        let stored = |points: Vec<_>| {
            let slot = UsageRow { at: 0, is_partial: false, points }.encode().unwrap();
            assert!(slot.len() <= SLOT_BYTES);
            UsageRow::decode(&slot, &|[namespace, ..]| namespace == "shop").unwrap()
        };
        let row = stored(many("shop", 600, 0).collect());
        assert_eq!((row.points.len(), row.is_partial), (600, false));
        let row = stored(many("flood", 20_000, 9000).chain(many("shop", 100, 0)).collect());
        assert_eq!((row.points.len(), row.is_partial), (100, true));
    }
}
