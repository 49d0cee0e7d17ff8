//! The gateway's own parsers of network input, exported for the targets in `tests/fuzzing`.

pub use crate::{
    connections::{
        proxy_protocol::parse as parse_proxy_header, request_line::RequestLines, rewound_stream::RewoundStream,
        short_requests::request::read as parse_short_request,
    },
    pods::http1::{BodyLength, decode_body, parse_head as parse_response_head},
};
