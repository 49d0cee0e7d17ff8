//! Requests the page of the service `web` until it is killed, and prints each answer or `failed: REASON` on one line.
//!
//! Each request resolves the name again and opens a new connection. None is retried.

use std::{
    io::{self, Read, Write},
    net::{TcpStream, ToSocketAddrs},
    thread,
    time::{Duration, Instant},
};

const PAUSE: Duration = Duration::from_millis(10);

/// A slower request counts as failed, so that a retransmission cannot hide a dropped packet.
const TIMEOUT: Duration = Duration::from_secs(1);

fn main() {
    loop {
        match request() {
            Ok(body) => println!("{body}"),
            Err(error) => println!("failed: {error}"),
        }
        thread::sleep(PAUSE);
    }
}

fn request() -> io::Result<String> {
    let began = Instant::now();
    let address = "web:8080".to_socket_addrs()?.next().ok_or(io::ErrorKind::NotFound)?;
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;

    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    if began.elapsed() > TIMEOUT {
        return Err(io::ErrorKind::TimedOut.into());
    }

    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1.1 200 ") && body.ends_with('\n') => Ok(body.trim().to_owned()),
        _ => Err(io::Error::other(format!("the response is {response:?}"))),
    }
}
