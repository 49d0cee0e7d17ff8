//! String formats: `ipv4`, `uuid`, `date`. Unknown formats are ignored, as in Kubernetes.

use std::net::{Ipv4Addr, Ipv6Addr};

use copepod_primitives::cidr;
use jiff::{Span, civil::Date};

use crate::{time::parse_go_duration, validation::names};

#[derive(Clone, Copy, Debug)]
pub(super) struct StringFormat {
    pub name: &'static str,
    holds: fn(&str) -> bool,
}

impl PartialEq for StringFormat {
    fn eq(&self, other: &StringFormat) -> bool {
        self.name == other.name
    }
}

const ALL: &[StringFormat] = &[
    StringFormat { name: "bsonobjectid", holds: |text| text.len() == 24 && is_hex(text) },
    StringFormat { name: "cidr", holds: |text| cidr::parse(text).is_some() },
    StringFormat { name: "date", holds: |text| text.len() == 10 && text.parse::<Date>().is_ok() },
    StringFormat { name: "duration", holds: is_duration },
    StringFormat { name: "email", holds: is_email },
    StringFormat { name: "hexcolor", holds: is_hex_colour },
    StringFormat { name: "hostname", holds: |text| names::dns_subdomain(&text.to_lowercase()).is_ok() },
    StringFormat { name: "ipv4", holds: |text| text.parse::<Ipv4Addr>().is_ok() },
    StringFormat { name: "ipv6", holds: |text| text.parse::<Ipv6Addr>().is_ok() },
    StringFormat { name: "mac", holds: is_mac },
    StringFormat { name: "uri", holds: is_uri },
    StringFormat { name: "uuid", holds: |text| is_uuid(text, None) },
    StringFormat { name: "uuid3", holds: |text| is_uuid(text, Some('3')) },
    StringFormat { name: "uuid4", holds: |text| is_uuid(text, Some('4')) },
    StringFormat { name: "uuid5", holds: |text| is_uuid(text, Some('5')) },
];

impl StringFormat {
    pub fn named(name: &str) -> Option<StringFormat> {
        ALL.iter().find(|format| format.name == name).copied()
    }

    pub fn holds(&self, text: &str) -> bool {
        (self.holds)(text)
    }
}

fn is_hex(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// In Go's format (`1h30m`), or in words (`3 days`).
fn is_duration(text: &str) -> bool {
    parse_go_duration(text).is_ok()
        || !text.trim().is_empty() && !text.starts_with(['P', 'p']) && text.parse::<Span>().is_ok()
}

fn is_email(text: &str) -> bool {
    // An address may follow a name: `Ann <ann@example.org>`.
    let address = text
        .trim()
        .strip_suffix('>')
        .and_then(|text| text.rsplit_once('<'))
        .map_or(text.trim(), |(_, address)| address);
    let is_atoms = |text: &str| {
        text.split('.').all(|atom| {
            !atom.is_empty() && !atom.contains(|letter: char| letter.is_control() || " \"(),:;<>@[\\]".contains(letter))
        })
    };
    address.split_once('@').is_some_and(|(name, host)| is_atoms(name) && is_atoms(host))
}

fn is_hex_colour(text: &str) -> bool {
    let digits = text.strip_prefix('#').unwrap_or(text);
    [3, 6].contains(&digits.len()) && is_hex(digits)
}

fn is_mac(text: &str) -> bool {
    let separator = if text.contains(':') { ':' } else { '-' };
    let parts: Vec<&str> = text.split(separator).collect();
    [6, 8].contains(&parts.len()) && parts.iter().all(|part| part.len() == 2 && is_hex(part))
}

/// A URI with a scheme, or an absolute path.
fn is_uri(text: &str) -> bool {
    let is_scheme = |scheme: &str| {
        scheme.starts_with(|letter: char| letter.is_ascii_alphabetic())
            && scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte))
    };
    !text.contains([' ', '\n', '\t'])
        && (text.starts_with('/')
            || text.split_once(':').is_some_and(|(scheme, rest)| is_scheme(scheme) && !rest.is_empty()))
}

fn is_uuid(text: &str, version: Option<char>) -> bool {
    let bare: String = text.chars().filter(|letter| *letter != '-').collect();
    let has_dashes = text.len() == 36 && [8, 13, 18, 23].iter().all(|at| text.as_bytes()[*at] == b'-');
    let is_shaped = bare.len() == 32 && is_hex(&bare) && (has_dashes || text.len() == 32);
    is_shaped && version.is_none_or(|version| bare.chars().nth(12) == Some(version))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_holds_and_what_does_not() {
        let cases = [
            ("ipv4", "10.0.0.1", "10.0.0.256"),
            ("ipv6", "::1", "10.0.0.1"),
            ("cidr", "10.0.0.0/8", "10.0.0.0/33"),
            ("cidr", "fd00::/8", "fd00::/+8"),
            ("mac", "00:11:22:33:44:55", "00:11:22:33:44"),
            ("uuid", "123e4567-e89b-12d3-a456-426614174000", "123e4567"),
            ("uuid4", "123e4567-e89b-42d3-a456-426614174000", "123e4567-e89b-12d3-a456-426614174000"),
            ("date", "2026-11-23", "2026-13-23"),
            ("duration", "1h30m", "soon"),
            ("email", "mia@example.com", "mia"),
            ("hostname", "www.example.com", "www_example"),
            ("uri", "https://example.com/x", "nowhere at all"),
            ("hexcolor", "#ff00aa", "#ff00a"),
            ("bsonobjectid", "507f1f77bcf86cd799439011", "507f"),
        ];
        for (name, good, bad) in cases {
            let format = StringFormat::named(name).unwrap();
            assert!(format.holds(good), "{name}: {good}");
            assert!(!format.holds(bad), "{name}: {bad}");
        }
        assert!(StringFormat::named("whatever").is_none() && StringFormat::named("int32").is_none());
        assert!(!StringFormat::named("uuid").unwrap().holds("äääääääääääääääääääääääääääääääääääääääääääääääääääääää"));
    }
}
