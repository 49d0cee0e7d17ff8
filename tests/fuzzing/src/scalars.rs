//! Numbers and strings at the edges of what Copepod parses and computes with.

use crate::FuzzInput;

const INTEGERS: &[i64] = &[
    0,
    1,
    2,
    3,
    -1,
    10,
    80,
    100,
    101,
    65_535,
    65_536,
    i32::MAX as i64,
    i32::MAX as i64 - 1,
    i32::MIN as i64,
    u32::MAX as i64,
    253_402_300_800,
    i64::MAX / 1_000,
    i64::MAX,
    i64::MIN,
];

pub const QUANTITIES: &[&str] = &[
    "1",
    "0",
    "100m",
    "1Gi",
    "-1",
    "1n",
    "0.5",
    "7Ei",
    "8Ei",
    "9223372036854775807",
    "1e18",
    "1e400",
    "-9e18",
    "1e-400",
];

pub const TIMES: &[&str] = &[
    "2027-01-15T08:00:00Z",
    "1970-01-01T00:00:00Z",
    "2100-02-28T23:59:59Z",
    "0001-01-01T00:00:00Z",
    "0000-01-01T00:00:00Z",
    "9999-12-30T21:59:59Z",
    "9999-12-31T23:59:59Z",
    "2016-12-31T23:59:60.999999999+14:00",
];

pub const DURATIONS: &[&str] =
    &["1s", "0s", "-1ns", "1h30m", "1.5ms", "2562047h", "-2562047h47m16.854775808s", "99999999999999999999h"];

pub const ADDRESSES: &[&str] =
    &["10.0.0.1", "0.0.0.0", "255.255.255.255", "10.96.0.1", "::", "fd00::1", "::ffff:1.2.3.4"];

pub const RANGES: &[&str] = &[
    "10.0.0.0/24",
    "0.0.0.0/0",
    "255.255.255.255/32",
    "10.0.0.1/31",
    "::/0",
    "fd00::/108",
    "ffff::1/128",
    "1.1.1.1/33",
];

pub const URLS: &[&str] =
    &["https://a.example/b?c=d&c=%ff#e", "http://[::1]:99999/", "/%", "a://u:p@h:/é", "//", "http://["];

pub const VERSIONS: &[&str] =
    &["1.2.3", "v1.02", "1.0.0-a.1+b", "18446744073709551615.0.0", "1.0.0-99999999999999999999"];

const NUMBERS: &[&str] = &[
    "0",
    "1",
    "-1",
    "50%",
    "0%",
    "100%",
    "2147483647%",
    "2147483647",
    "4294967295",
    "9223372036854775807",
    "-9223372036854775808",
    "18446744073709551615",
    "NaN",
];

const FRAGMENTS: &[&str] = &[
    "", " ", "é", "🦐", "İ", "/", ".", "..", "*", "-", ",", ":", "=", "%", "$", "\\", "\"", "'", "\n", "\0", "(", "[",
    "]", "{", "}",
];

/// One of each little language in objects and expressions.
const PHRASES: &[&str] = &[
    "true",
    "false",
    "None",
    "{}",
    "[]",
    "null",
    "[{}]",
    "*.example.org",
    "0-2,5,7-2147483647",
    "0.0.0.0-255.255.255.255",
    "::-ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff",
    "*/0 * * * *",
    "0 0 31 2 *",
    "59-0/4294967295 * ? * SUN",
    "@every 1ns",
    "@every 2562047h",
    "Pacific/Apia",
    "-23:59",
    "+99:99",
    "(a|b)*(?P<n>é)?$",
    "/$1$9${a}$host",
    "%s %d %.3f %e %x %b %o %%",
    "%.99999999999f",
    ".a[-1:9223372036854775807]",
    ".a[?(@.b==\"c\")]..d[*]",
    "metadata.labels['a']",
    "a in (b,c),!d,e>1",
    "self == oldSelf",
    "object.spec.containers.all(c, c.image != '')",
    "a.example:5000/b:c@sha256:00",
];

const TEXTS: &[&[&str]] =
    &[FRAGMENTS, NUMBERS, NUMBERS, PHRASES, PHRASES, QUANTITIES, TIMES, DURATIONS, ADDRESSES, RANGES, URLS, VERSIONS];

pub fn integer(input: &mut FuzzInput<'_>) -> i64 {
    *input.pick(INTEGERS)
}

pub fn number_text(input: &mut FuzzInput<'_>) -> &'static str {
    input.pick::<&str>(NUMBERS)
}

pub fn text(input: &mut FuzzInput<'_>) -> String {
    let sort = input.pick(TEXTS);
    text_of(sort, input)
}

/// One of these texts, at times a damaged one.
pub fn text_of(texts: &[&str], input: &mut FuzzInput<'_>) -> String {
    let text = input.pick(texts);
    if input.one_in(5) { damaged(text, input) } else { (*text).to_owned() }
}

/// The text with a part that is replaced, cut or repeated.
pub fn damaged(text: &str, input: &mut FuzzInput<'_>) -> String {
    let start = text.floor_char_boundary(input.below(text.len() + 1));
    let end = text.ceil_char_boundary((start + input.below(4)).min(text.len()));
    let part = match input.below(6) {
        0 | 1 => (*input.pick(FRAGMENTS)).to_owned(),
        2 => number_text(input).to_owned(),
        3 => return text[..start].to_owned(),
        4 => text[start..end].repeat(*input.pick(&[2, 63, 253])),
        _ => String::from_utf8_lossy(input.take(3)).into_owned(),
    };
    format!("{}{part}{}", &text[..start], &text[end..])
}
