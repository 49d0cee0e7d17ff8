//! The system calls behind `page_trace.rs`: the formats of kernel tracepoints, and a private queue of their events.
//!
//! The layouts are those of perf_event_open(2). Nothing here changes the machine's tracing settings or mounts, and the
//! kernel stops tracing when the descriptors are closed.

use std::{
    ffi::CString,
    fs::File,
    io,
    os::fd::{AsRawFd, FromRawFd},
    ptr::NonNull,
    sync::atomic::{AtomicU64, Ordering, fence},
};

use nix::{
    errno::Errno,
    fcntl::{OFlag, openat},
    libc,
    sys::stat::Mode,
};

use super::fanotify::field;

/// Each CPU has a ring of this size, which holds about 14,000 events.
const RING_BYTES: usize = 1 << 20;

/// More than any record takes. A ring with less room may have dropped one.
const RECORD_BYTES_MAX: u64 = 1024;

/// The offsets of `data_head` and `data_tail` in `struct perf_event_mmap_page`.
const HEAD_OFFSET: usize = 1024;
const TAIL_OFFSET: usize = 1032;

const PERF_TYPE_TRACEPOINT: u32 = 2;
const PERF_SAMPLE_RAW: u64 = 1 << 10;
const PERF_RECORD_SAMPLE: u32 = 9;
const PERF_FLAG_FD_CLOEXEC: libc::c_ulong = 8;
const PERF_ATTR_DISABLED: u64 = 1;

/// The first version of `struct perf_event_attr`, which every kernel accepts.
#[repr(C)]
#[derive(Default)]
struct PerfAttributes {
    kind: u32,
    size: u32,
    config: u64,
    sample_period: u64,
    sample_type: u64,
    read_format: u64,
    flags: u64,
    unused: [u64; 2],
}

mod requests {
    nix::ioctl_none!(enable, b'$', 0);
    nix::ioctl_write_int_bad!(set_output, nix::request_code_none!(b'$', 5));
    nix::ioctl_write_ptr_bad!(set_filter, nix::request_code_write!(b'$', 6, size_of::<usize>()), nix::libc::c_char);
    nix::ioctl_readwrite_bad!(query_bpf, nix::request_code_readwrite!(b'$', 10, size_of::<usize>()), [u32; 2]);
}

/// The root of tracefs, which describes the tracepoints.
pub(super) struct TraceFileSystem(File);

impl TraceFileSystem {
    /// Uses the usual mount, or else makes one that is attached nowhere.
    pub fn open() -> io::Result<TraceFileSystem> {
        const FSCONFIG_CMD_CREATE: libc::c_uint = 6;
        const CLOEXEC: libc::c_uint = 1;

        if std::fs::exists("/sys/kernel/tracing/events").unwrap_or(false) {
            return File::open("/sys/kernel/tracing").map(TraceFileSystem);
        }

        // SAFETY: the name is a C string, the command takes no arguments, and nothing else owns the new descriptors.
        unsafe {
            let context = owned(libc::syscall(libc::SYS_fsopen, c"tracefs".as_ptr(), CLOEXEC))?;
            let none = std::ptr::null::<u8>();
            Errno::result(libc::syscall(libc::SYS_fsconfig, context.as_raw_fd(), FSCONFIG_CMD_CREATE, none, none, 0))?;
            Ok(TraceFileSystem(owned(libc::syscall(libc::SYS_fsmount, context.as_raw_fd(), CLOEXEC, 0))?))
        }
    }

    /// Reads the format of a tracepoint such as `ext4/ext4_punch_hole`.
    pub fn format_of(&self, name: &str) -> io::Result<TracepointFormat> {
        let path = format!("events/{name}/format");
        let file = openat(&self.0, path.as_str(), OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty())?;
        io::read_to_string(File::from(file)).map(TracepointFormat)
    }
}

/// The text of a tracepoint's `format` file. Ids and offsets differ between kernels.
pub(super) struct TracepointFormat(String);

impl TracepointFormat {
    pub fn id(&self) -> Option<u16> {
        self.0.lines().find_map(|line| line.strip_prefix("ID: "))?.parse().ok()
    }

    /// Returns the offset of a field, provided that it has 64 bits.
    pub fn offset_of(&self, name: &str) -> Option<usize> {
        self.0.lines().find_map(|line| {
            let mut parts = line.split(';').map(str::trim);
            let is_named = parts.next()?.strip_prefix("field:")?.rsplit(' ').next() == Some(name);
            let offset = parts.next()?.strip_prefix("offset:")?.parse().ok()?;
            (is_named && parts.next() == Some("size:8")).then_some(offset)
        })
    }
}

/// The events of the chosen tracepoints, from all processes and CPUs.
#[derive(Default)]
pub(super) struct TracepointQueue {
    /// One for each CPU that is online, in ascending order.
    rings: Vec<EventRing>,
    /// For each subscription, its descriptors in the same order.
    subscriptions: Vec<Vec<File>>,
}

impl TracepointQueue {
    /// Adds the events of a tracepoint that match a filter. This needs `CAP_PERFMON` or `CAP_SYS_ADMIN`.
    pub fn subscribe(&mut self, id: u16, filter: Option<&str>) -> io::Result<()> {
        let filter = filter.map(CString::new).transpose()?;
        let (cpus, events): (Vec<_>, Vec<_>) = open_on_all_cpus(id)?.into_iter().unzip();
        if self.rings.is_empty() {
            let rings = cpus.iter().zip(&events).map(|(cpu, event)| EventRing::map(*cpu, event));
            self.rings = rings.collect::<io::Result<_>>()?;
        }
        if !self.rings.iter().map(|ring| ring.cpu).eq(cpus) {
            return Err(io::Error::other("a CPU went online or offline"));
        }

        for (place, event) in events.iter().enumerate() {
            // SAFETY: the descriptors are open, and the filter is a C string that outlives the call.
            unsafe {
                if let Some(ring_owners) = self.subscriptions.first() {
                    requests::set_output(event.as_raw_fd(), ring_owners[place].as_raw_fd())?;
                }
                if let Some(filter) = &filter {
                    requests::set_filter(event.as_raw_fd(), filter.as_ptr())?;
                }
                requests::enable(event.as_raw_fd())?;
            }
        }
        self.subscriptions.push(events);
        Ok(())
    }

    pub fn n_descriptors(&self) -> usize {
        self.subscriptions.len() * self.rings.len()
    }

    /// Passes on the data of every event from before this call. Fails if any may be missing, or `take` returns `None`.
    pub fn drain(&mut self, take: &mut dyn FnMut(&[u8]) -> Option<()>) -> io::Result<()> {
        // The result of such a program decides whether anybody else gets the event.
        if self.subscriptions.iter().any(|events| has_bpf_program(&events[0])) {
            return Err(io::Error::other("a BPF program is attached to the kernel's events"));
        }

        for ring in &mut self.rings {
            let records = ring.take().ok_or_else(|| io::Error::other("the kernel's queue of events overflowed"))?;
            parse_records(&records, take).ok_or_else(|| io::Error::other("the kernel sent an unexpected event"))?;
        }
        Ok(())
    }
}

pub(super) fn page_bytes() -> u64 {
    // SAFETY: the call takes no pointer.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as u64 }
}

/// Returns once every CPU has left the critical section that it is in. This takes some milliseconds.
pub(super) fn wait_for_all_cpus() -> io::Result<()> {
    const MEMBARRIER_CMD_GLOBAL: libc::c_int = 1;

    // SAFETY: the call takes no pointer.
    Ok(Errno::result(unsafe { libc::syscall(libc::SYS_membarrier, MEMBARRIER_CMD_GLOBAL, 0, 0) }).map(drop)?)
}

/// The mapping through which the kernel passes the events of one CPU: a page with positions, and then the data.
struct EventRing {
    cpu: i32,
    address: NonNull<u8>,
    header_bytes: usize,
}

// SAFETY: the mapping belongs to this value alone, and to no thread.
unsafe impl Send for EventRing {}

impl EventRing {
    fn map(cpu: i32, event: &File) -> io::Result<EventRing> {
        let header_bytes = page_bytes() as usize;
        let length = header_bytes + RING_BYTES;
        let access = libc::PROT_READ | libc::PROT_WRITE;

        // SAFETY: the descriptor is open, and the kernel chooses an unused address.
        let mapped =
            unsafe { libc::mmap(std::ptr::null_mut(), length, access, libc::MAP_SHARED, event.as_raw_fd(), 0) };
        match NonNull::new(mapped.cast()) {
            Some(address) if mapped != libc::MAP_FAILED => Ok(EventRing { cpu, address, header_bytes }),
            _ => Err(io::Error::last_os_error()),
        }
    }

    fn position(&self, offset: usize) -> &AtomicU64 {
        // SAFETY: both offsets are aligned and lie in the first page, which stays mapped as long as `self` exists.
        unsafe { AtomicU64::from_ptr(self.address.as_ptr().add(offset).cast()) }
    }

    /// Removes all records. Returns `None` if the ring has been full.
    fn take(&mut self) -> Option<Vec<u8>> {
        let tail = self.position(TAIL_OFFSET).load(Ordering::Relaxed);
        let head = self.position(HEAD_OFFSET).load(Ordering::Acquire);
        let length = (head.wrapping_sub(tail) as usize).min(RING_BYTES);
        let start = tail as usize % RING_BYTES;
        let first = length.min(RING_BYTES - start);

        // SAFETY: both parts lie in the mapping, and the kernel does not write between the tail and the head.
        let records = unsafe {
            let data = self.address.as_ptr().add(self.header_bytes);
            [std::slice::from_raw_parts(data.add(start), first), std::slice::from_raw_parts(data, length - first)]
                .concat()
        };
        self.position(TAIL_OFFSET).store(head, Ordering::Release);

        // The kernel reports a loss only with the next event, which may never come. So the fill level decides.
        fence(Ordering::SeqCst);
        let n_used = self.position(HEAD_OFFSET).load(Ordering::Acquire).wrapping_sub(tail);
        (n_used + RECORD_BYTES_MAX <= RING_BYTES as u64).then_some(records)
    }
}

impl Drop for EventRing {
    fn drop(&mut self) {
        // SAFETY: this is the mapping that `map` made, and nothing refers to it any more.
        unsafe { libc::munmap(self.address.as_ptr().cast(), self.header_bytes + RING_BYTES) };
    }
}

/// Asks the kernel which CPUs are online, because a container may see a false list in `/sys`.
fn open_on_all_cpus(id: u16) -> io::Result<Vec<(i32, File)>> {
    let attributes = PerfAttributes {
        kind: PERF_TYPE_TRACEPOINT,
        size: size_of::<PerfAttributes>() as u32,
        config: id.into(),
        sample_period: 1,
        sample_type: PERF_SAMPLE_RAW,
        flags: PERF_ATTR_DISABLED,
        ..PerfAttributes::default()
    };

    let mut events = Vec::new();
    for cpu in 0.. {
        // SAFETY: the attributes have the size that they state, and nothing else owns the new descriptor.
        let event = unsafe {
            owned(libc::syscall(libc::SYS_perf_event_open, &raw const attributes, -1, cpu, -1, PERF_FLAG_FD_CLOEXEC))
        };
        match event {
            Ok(event) => events.push((cpu, event)),
            // This CPU is offline.
            Err(Errno::ENODEV) if cpu < i32::from(u16::MAX) => (),
            // The machine cannot have this CPU, or any later one.
            Err(Errno::EINVAL) if !events.is_empty() => break,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(events)
}

/// Takes the result of a system call that returns a descriptor, which nothing else may own.
unsafe fn owned(result: libc::c_long) -> Result<File, Errno> {
    // SAFETY: the caller promises it.
    Errno::result(result).map(|descriptor| unsafe { File::from_raw_fd(descriptor as i32) })
}

fn has_bpf_program(event: &File) -> bool {
    // This is a `struct perf_event_query_bpf` without room for ids. Its second field receives the number of programs.
    let mut query = [0; 2];

    // SAFETY: the descriptor is open, and the query outlives the call.
    match unsafe { requests::query_bpf(event.as_raw_fd(), &raw mut query) } {
        Ok(_) => query[1] > 0,
        // A kernel without BPF events does not support the query.
        Err(error) => error != Errno::EOPNOTSUPP,
    }
}

/// Returns `None` at any record that is not an event, such as a report of lost or throttled events.
fn parse_records(mut records: &[u8], take: &mut dyn FnMut(&[u8]) -> Option<()>) -> Option<()> {
    while !records.is_empty() {
        let (record, rest) = records.split_at_checked(usize::from(u16::from_ne_bytes(field(records, 6)?)))?;
        records = rest;
        if u32::from_ne_bytes(field(record, 0)?) != PERF_RECORD_SAMPLE {
            return None;
        }

        // The data follows the header and its own length.
        take(record.get(12..)?)?;
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_format_gives_only_fields_with_the_exact_name_and_64_bits() {
        let format = TracepointFormat(
            "name: example\nID: 988\nformat:\n\
             \tfield:int common_pid;\toffset:4;\tsize:4;\tsigned:1;\n\n\
             \tfield:xfs_ino_t src_ino;\toffset:16;\tsize:8;\tsigned:0;\n\
             \tfield:unsigned long ino;\toffset:40;\tsize:8;\tsigned:0;\n"
                .to_owned(),
        );
        assert_eq!(format.id(), Some(988));
        assert_eq!(["ino", "common_pid", "index"].map(|name| format.offset_of(name)), [Some(40), None, None]);
    }
}
