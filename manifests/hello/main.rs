//! A small HTTP server for demonstrations and tests: answers with the name of its pod.
//!
//! `GET /` says who answers, `GET /healthz` says `ok`, `GET /slow` answers after half a second, `GET /crash` ends the
//! process with code 3. After SIGTERM it takes no new connections, finishes what it has begun, and ends.
//! It uses the standard library only, so one call of rustc makes a static program of it.

use std::{
    env,
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    os::{fd::IntoRawFd, unix::net::UnixStream},
    process, thread,
    sync::atomic::{AtomicI32, AtomicUsize, Ordering},
    time::Duration,
};

/// The socket through which the signal handler wakes the thread that ends the process.
static STOP_SOCKET: AtomicI32 = AtomicI32::new(-1);
static OPEN: AtomicUsize = AtomicUsize::new(0);

const SIGTERM: i32 = 15;
const SHUT_WR: i32 = 1;

unsafe extern "C" {
    fn signal(number: i32, handler: usize) -> usize;
    fn shutdown(socket: i32, how: i32) -> i32;
}

extern "C" fn on_term(_: i32) {
    // SAFETY: the socket stays open until the process ends.
    unsafe { shutdown(STOP_SOCKET.load(Ordering::SeqCst), SHUT_WR) };
}

fn main() {
    let (mut stop_reader, stop_writer) = UnixStream::pair().expect("cannot create a socket pair");
    STOP_SOCKET.store(stop_writer.into_raw_fd(), Ordering::SeqCst);

    // The first process of a container is sent no signal that it does not handle.
    let handler: extern "C" fn(i32) = on_term;
    // SAFETY: the handler has the signature that signal(2) asks for, and shutdown(2) is async-signal-safe.
    unsafe { signal(SIGTERM, handler as usize) };
    thread::spawn(move || {
        stop_reader.read_to_end(&mut Vec::new()).expect("cannot wait for SIGTERM");
        while OPEN.load(Ordering::SeqCst) > 0 {
            thread::sleep(Duration::from_millis(5));
        }
        println!("stopped");
        process::exit(0);
    });

    let port = env::var("PORT").ok().and_then(|port| port.parse().ok()).unwrap_or(8080);
    // Both families, unless the kernel has no IPv6.
    let listener = TcpListener::bind(("::", port)).or_else(|_| TcpListener::bind(("0.0.0.0", port)));
    let listener = listener.unwrap_or_else(|error| {
        eprintln!("cannot listen on port {port}: {error}");
        process::exit(1);
    });
    println!("listening on port {port}");
    for stream in listener.incoming().flatten() {
        OPEN.fetch_add(1, Ordering::SeqCst);
        thread::spawn(move || {
            let _ = answer(stream);
            OPEN.fetch_sub(1, Ordering::SeqCst);
        });
    }
}

fn answer(mut stream: TcpStream) -> std::io::Result<()> {
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    let mut lines = BufReader::new(stream.try_clone()?).lines();
    let request = lines.next().transpose()?.unwrap_or_default();
    while lines.next().transpose()?.is_some_and(|line| !line.is_empty()) {}
    let path = request.split(' ').nth(1).unwrap_or("/");
    let (status, body) = match path {
        "/" => ("200 OK", format!("{}\n", greeting())),
        "/healthz" => ("200 OK", "ok\n".to_owned()),
        "/slow" => {
            thread::sleep(Duration::from_millis(500));
            ("200 OK", format!("{}\n", greeting()))
        }
        "/crash" => {
            eprintln!("asked to crash");
            process::exit(3);
        }
        _ => ("404 Not Found", "no such page\n".to_owned()),
    };
    let length = body.len();
    write!(
        stream,
        "HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    )
}

fn greeting() -> String {
    let word = |name: &str, otherwise: &str| env::var(name).unwrap_or_else(|_| otherwise.to_owned());
    format!("{} from {} on {}", word("GREETING", "hello"), word("POD_NAME", "a pod"), word("NODE_NAME", "a node"))
}
