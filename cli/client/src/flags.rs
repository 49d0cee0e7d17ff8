//! Parsers of values that the flags of several commands take.

pub mod moments;

use std::net::Ipv6Addr;

use clap::builder::TypedValueParser;
pub use copepod_api::time::parse_duration_flag as duration;

/// The heading in the help of the flags that all commands have.
pub const GLOBAL_HEADING: &str = "Global options";

/// A duration for a field of the API that counts whole seconds. It is rounded up: 0 often has its own meaning.
pub fn seconds(text: &str) -> Result<u32, String> {
    Ok(duration(text)?.as_nanos().div_ceil(1_000_000_000).try_into().unwrap_or(u32::MAX))
}

/// Like `seconds`, for a flag where a negative number has its own meaning.
pub fn signed_seconds(text: &str) -> Result<i64, String> {
    text.parse::<i64>().or_else(|_| seconds(text).map(i64::from))
}

/// The default port of servers.
pub const SERVER_PORT: u16 = 6443;

/// `HOST:PORT` of a server. An empty value, as from a template, stays empty.
pub fn server_address(text: &str) -> Result<String, String> {
    if text.trim().is_empty() { Ok(String::new()) } else { host_and_port(text, SERVER_PORT) }
}

/// Takes `HOST`, `HOST:PORT` and `https://HOST:PORT`.
pub fn host_and_port(text: &str, default_port: u16) -> Result<String, String> {
    let rest = text.trim().strip_prefix("https://").unwrap_or(text.trim()).trim_end_matches('/');
    if let Ok(address) = rest.parse::<Ipv6Addr>() {
        return Ok(format!("[{address}]:{default_port}"));
    }
    let (host, port) = match rest.rsplit_once(':').filter(|_| !rest.ends_with(']')) {
        Some((host, port)) => (host, port.parse().ok()),
        None => (rest, Some(default_port)),
    };
    let is_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte)),
    };
    let port = port.filter(|_| is_host);
    let invalid = || format!("invalid server address {text:?}: use HOST, HOST:PORT or https://HOST:PORT");
    port.map(|port: u16| format!("{host}:{port}")).ok_or_else(invalid)
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum DryRun {
    None,
    Client,
    Server,
}

/// `--dry-run`, for commands that always ask the server.
pub fn is_dry_run() -> impl TypedValueParser<Value = bool> {
    clap::builder::EnumValueParser::<DryRun>::new().map(|it| it != DryRun::None)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_server_is_a_host_with_or_without_port_and_scheme() {
        for text in
            ["s1.example.org", "s1.example.org:6443", "https://s1.example.org", " https://s1.example.org:6443/\n"]
        {
            assert_eq!(server_address(text).as_deref(), Ok("s1.example.org:6443"), "{text}");
        }
        for text in ["2001:db8::1", "[2001:db8::1]", "https://[2001:db8::1]:6443"] {
            assert_eq!(server_address(text).as_deref(), Ok("[2001:db8::1]:6443"), "{text}");
        }
        assert_eq!(host_and_port("10.0.0.1", 7443).as_deref(), Ok("10.0.0.1:7443"));
        for wrong in ["http://s1:6443", "http://s1", "s1:", ":6443", "s1:70000", "s1:6443/api", "s1,s2", "[s1]:1"] {
            assert!(server_address(wrong).unwrap_err().contains("HOST:PORT"), "{wrong}");
        }
    }

    #[test]
    fn a_duration_has_units_or_is_seconds() {
        assert_eq!(["90", "90s", "1m30s", "1.5m"].map(duration), [(); 4].map(|()| Ok(Duration::from_secs(90))));
        assert_eq!(["0", "1ms", "2m", "18446744073709551615"].map(seconds), [0, 1, 120, u32::MAX].map(Ok));
        assert_eq!(["7d", "1d12h", "1.5d"].map(seconds), [604_800, 129_600, 129_600].map(Ok));
        assert_eq!(["-1", "30", "2m"].map(signed_seconds), [-1, 30, 120].map(Ok));
        for wrong in ["", "-1", "-1s", "1 hour", "d", "-1d", "1d5", "1d1d", "1e3d", "999999d"] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
    }
}
