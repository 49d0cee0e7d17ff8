//! The PROXY header means the same however it is split into packets, and whatever follows it.

use copepod_gateway::parsers::parse_proxy_header;

use crate::{FuzzInput, FuzzTarget};

pub const TARGET: FuzzTarget = FuzzTarget {
    name: "proxy-header",
    run,
    examples: &[
        b"PROXY TCP4 192.0.2.7 192.0.2.8 40000 80\r\nGET",
        b"PROXY TCP6 2001:db8::7 2001:db8::8 40000 443\r\n",
        b"PROXY UNKNOWN\r\n",
        b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x10\xc0\0\x02\x07\xc0\0\x02\x08\x9c\x40\0\x50\x04\0\x01\0GET",
        b"\r\n\r\n\0\r\nQUIT\n\x21\x21\0\x24source address..target address..\x9c\x40\0\x50",
        b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0",
    ],
};

fn run(input: &mut FuzzInput<'_>) {
    let bytes = input.rest();
    input.note(format_args!("{}", bytes.escape_ascii()));
    let Ok(Some(header)) = parse_proxy_header(bytes) else { return };

    assert_eq!(parse_proxy_header(&bytes[..header.length]).ok(), Some(Some(header)));
    for length in 0..header.length {
        assert_eq!(parse_proxy_header(&bytes[..length]).ok(), Some(None), "after {length} bytes");
    }
}
