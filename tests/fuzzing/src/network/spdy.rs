//! SPDY frames and their header blocks. Headers that are accepted survive being written and read again.

use copepod_transport::spdy::{
    frame::{SpdyControlFrame, SpdyFrameHeader},
    headers::{SpdyHeaderCompressor, SpdyHeaderDecompressor},
};

use crate::{FuzzInput, FuzzTarget};

/// The header blocks are stored without compression, so that a changed byte reaches our parser.
pub const TARGET: FuzzTarget = FuzzTarget { name: "spdy", run, examples: &[
    b"\x80\x03\0\x01\0\0\0\x27\0\0\0\x01\0\0\0\0\0\0\x78\xbb\xe3\xc6\xa7\xc2\0\x12\0\xed\xff\0\0\0\x01\0\0\0\x04port\0\0\0\x0280\
      \x80\x03\0\x08\0\0\0\x0d\0\0\0\x01\0\x04\0\xfb\xff\0\0\0\0",
    b"\0\0\0\x01\x01\0\0\x02hi\x80\x03\0\x06\0\0\0\x04\0\0\0\x07\x80\x03\0\x03\0\0\0\x08\0\0\0\x03\0\0\0\x05",
]};

fn run(input: &mut FuzzInput<'_>) {
    let mut decompressor = SpdyHeaderDecompressor::default();
    while read_frame(input, &mut decompressor).is_some() {}
}

/// Returns `None` where a connection would end.
fn read_frame(input: &mut FuzzInput<'_>, decompressor: &mut SpdyHeaderDecompressor) -> Option<()> {
    let frame = match SpdyFrameHeader::parse(input.take(8).try_into().ok()?).ok()? {
        SpdyFrameHeader::Control { kind, flags, length } => {
            SpdyControlFrame::parse(kind, flags, input.take(length as usize)).ok()?
        }
        SpdyFrameHeader::Data { length, .. } => {
            input.take(length as usize);
            return Some(());
        }
    };
    input.note(format_args!("{frame:?}"));

    if let SpdyControlFrame::SynStream { headers, .. } | SpdyControlFrame::MoreHeaders { headers, .. } = frame {
        let headers = decompressor.unpack(headers).ok()?;
        let packed = SpdyHeaderCompressor::new().and_then(|mut compressor| compressor.pack(&headers));
        assert_eq!(packed.and_then(|packed| SpdyHeaderDecompressor::default().unpack(&packed)), Ok(headers));
    }
    Some(())
}
