//! Answers of the gateway itself: in words, and to gRPC clients as a status of gRPC.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};

use super::answer::AnswerBody;
use crate::refusal::Refusal;

/// Whether a client reads its status from a header of gRPC.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    let rest = kind.strip_prefix(b"application/grpc");
    // `application/grpc-web` is for browsers, which read the status of HTTP.
    rest.is_some_and(|rest| rest.is_empty() || matches!(rest[0], b'+' | b';' | b' '))
}

impl Refusal {
    pub fn answer(self, is_grpc: bool) -> Response<AnswerBody> {
        let (status, reason) = (self.status, self.public_reason());
        if is_grpc {
            let mut response = Response::new(AnswerBody::empty());
            let headers = response.headers_mut();
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
            headers.insert("grpc-status", HeaderValue::from(grpc_status(status)));
            if let Ok(message) = HeaderValue::try_from(grpc_message(reason)) {
                headers.insert("grpc-message", message);
            }
            return response;
        }
        let mut response = Response::new(AnswerBody::text(Bytes::from(format!("{status}: {reason}\n"))));
        *response.status_mut() = status;
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        if status == StatusCode::SERVICE_UNAVAILABLE {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

/// As gRPC clients understand a status of HTTP, but for those that gRPC has words for.
fn grpc_status(status: StatusCode) -> u16 {
    match status {
        StatusCode::BAD_REQUEST => 13,
        StatusCode::UNAUTHORIZED => 16,
        StatusCode::FORBIDDEN => 7,
        StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => 12,
        StatusCode::PAYLOAD_TOO_LARGE => 8,
        StatusCode::GATEWAY_TIMEOUT => 4,
        StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => 14,
        _ => 2,
    }
}

/// Percent signs, and what is not ASCII, are written in escapes.
fn grpc_message(reason: &str) -> String {
    crate::escapes::escaped(reason.as_bytes(), |byte| matches!(byte, b' '..=b'~') && byte != b'%')
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::refusal::refuse;

    #[test]
    fn grpc_clients_get_a_status_of_grpc() {
        for (status, code) in [(StatusCode::NOT_FOUND, "12"), (StatusCode::SERVICE_UNAVAILABLE, "14")] {
            let response = refuse(status, "100 % ä").answer(true);
            assert_eq!(
                (response.status(), &response.headers()["grpc-status"]),
                (StatusCode::OK, &HeaderValue::from_static(code))
            );
            assert_eq!(response.headers()["grpc-message"], "100 %25 %C3%A4");
            assert_eq!(refuse(status, "").answer(false).status(), status);
        }
        let is = |kind| is_grpc(&[(header::CONTENT_TYPE, HeaderValue::from_static(kind))].into_iter().collect());
        assert!(
            is("application/grpc") && is("application/grpc+proto") && !is("application/grpc-web") && !is("text/html")
        );
    }
}
