//! What an error response of S3 means, and what a client should do about it. The code decides before the status does.

use std::io::{self, ErrorKind};

use bytes::Bytes;
use copepod_api::Timestamp;
use http::Response;

/// Codes of passing faults whose status is not 5xx, 408 or 429, or may not be.
const TRANSIENT_CODES: [&str; 14] = [
    "BadDigest",
    "BandwidthLimitExceeded",
    "ConditionalRequestConflict",
    "IncompleteBody",
    "InternalError",
    "OperationAborted",
    "PriorRequestNotComplete",
    "RequestLimitExceeded",
    "RequestThrottled",
    "RequestTimeout",
    "ServiceUnavailable",
    "SlowDown",
    "Throttling",
    "ThrottlingException",
];

#[derive(Debug, PartialEq, Eq)]
pub(super) enum S3Remedy {
    Retry,
    /// Sign with the store's time.
    UseTime(Timestamp),
    UseRegion(String),
    /// Send this request to another URL.
    Follow(String),
    /// The store does not know `x-amz-checksum-*`. The signature still covers the body.
    OmitChecksum,
    GiveUp,
}

pub(super) struct S3Rejection<'a> {
    response: &'a Response<Bytes>,
    body: String,
    code: String,
}

impl S3Rejection<'_> {
    /// Unless the body is an object's content, it can hold an error although the status is 200.
    pub fn of(response: &Response<Bytes>, is_content: bool) -> Option<S3Rejection<'_>> {
        let is_success = response.status().is_success();
        if is_success && is_content {
            return None;
        }
        let body = String::from_utf8_lossy(response.body()).into_owned();
        let code = element(&body, "Code").unwrap_or_default();
        (!is_success || body.contains("<Error>")).then_some(S3Rejection { response, body, code })
    }

    /// `region` is the one that the request was signed for.
    pub fn remedy(&self, region: &str, is_conditional: bool) -> S3Remedy {
        let status = self.response.status().as_u16();
        let names_checksum = self.body.contains("-checksum-") && !self.body.contains("required");
        match (status, self.code.as_str()) {
            (_, "RequestTimeTooSkewed" | "RequestExpired" | "RequestInTheFuture") => {
                self.time().map_or(S3Remedy::GiveUp, S3Remedy::UseTime)
            }
            (302 | 307, _) => self.header("location").map_or(S3Remedy::GiveUp, S3Remedy::Follow),
            _ if self.is_transient() => S3Remedy::Retry,
            (400 | 501, _) if names_checksum => S3Remedy::OmitChecksum,
            (501, _) if !is_conditional => S3Remedy::OmitChecksum,
            (400, _) => self.region().filter(|it| it != region).map_or(S3Remedy::GiveUp, S3Remedy::UseRegion),
            _ => S3Remedy::GiveUp,
        }
    }

    /// Only a transient fault has the kind `Other`.
    pub fn error(&self) -> io::Error {
        let (status, code) = (self.response.status(), self.code.as_str());
        let kind = match (status.as_u16(), code) {
            _ if self.is_transient() => ErrorKind::Other,
            (404, "NoSuchKey" | "NotFound" | "") => ErrorKind::NotFound,
            (416, _) => ErrorKind::UnexpectedEof,
            // This is the code of Cloudflare R2. Amazon's Object Lock accepts the request, and keeps the old version.
            (_, "ObjectLockedByBucketPolicy") => ErrorKind::ResourceBusy,
            (412, _) => ErrorKind::AlreadyExists,
            (501, _) | (_, "NotImplemented") => ErrorKind::Unsupported,
            (401 | 403, _) => ErrorKind::PermissionDenied,
            _ => ErrorKind::InvalidInput,
        };
        let reported = format!("{code} {}", element(&self.body, "Message").unwrap_or_default());
        let advice = self.advice().map(|advice| format!("; {}", printable(&advice))).unwrap_or_default();
        io::Error::new(kind, format!("S3 responded {status}: {}{advice}", printable(reported.trim())))
    }

    fn advice(&self) -> Option<String> {
        let advice = match self.code.as_str() {
            "ExpiredToken" | "InvalidToken" | "TokenRefreshRequired" => {
                "renew AWS_SESSION_TOKEN; a schedule needs long-term credentials"
            }
            "InvalidAccessKeyId" | "SignatureDoesNotMatch" => "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
            "NoSuchBucket" => "create the bucket first",
            "InvalidObjectState" => "restore the object from its archive storage class first",
            "RequestTimeTooSkewed" => "correct this machine's clock",
            _ if matches!(self.response.status().as_u16(), 300..=400) => {
                let region = self.region().map(|region| format!(" in region {region}"));
                let endpoint = element(&self.body, "Endpoint").or_else(|| self.header("location"));
                let place: String = region.into_iter().chain(endpoint.map(|it| format!(" at {it}"))).collect();
                return (!place.is_empty()).then(|| format!("the bucket is{place}: set --s3-region and --s3-endpoint"));
            }
            _ => return None,
        };
        Some(advice.to_owned())
    }

    fn is_transient(&self) -> bool {
        let status = self.response.status().as_u16();
        TRANSIENT_CODES.contains(&self.code.as_str()) || matches!(status, 408 | 429 | 500 | 502..)
    }

    fn header(&self, name: &str) -> Option<String> {
        Some(self.response.headers().get(name)?.to_str().ok()?.to_owned())
    }

    fn region(&self) -> Option<String> {
        self.header("x-amz-bucket-region").or_else(|| element(&self.body, "Region")).filter(|it| !it.is_empty())
    }

    fn time(&self) -> Option<Timestamp> {
        let parse = |date: String| Timestamp::strptime("%a, %d %b %Y %H:%M:%S %z", date.replace("GMT", "+0000")).ok();
        self.header("date").and_then(parse).or_else(|| element(&self.body, "ServerTime")?.parse().ok())
    }
}

fn printable(text: &str) -> String {
    text.chars().filter(|letter| !letter.is_control()).take(300).collect()
}

/// The text of the first element of that name. S3's answers nest no element in one of its own name.
pub(super) fn element(xml: &str, name: &str) -> Option<String> {
    let text = xml.split_once(&format!("<{name}>"))?.1.split_once(&format!("</{name}>"))?.0;
    let entities = [
        ("&lt;", "<"),
        ("&gt;", ">"),
        ("&quot;", "\""),
        ("&#34;", "\""),
        ("&apos;", "'"),
        ("&#39;", "'"),
        ("&amp;", "&"),
    ];
    Some(entities.iter().fold(text.to_owned(), |text, (entity, letter)| text.replace(entity, letter)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judged(status: u16, code: &str, more: &str) -> (S3Remedy, io::Error) {
        let response = Response::builder().status(status).header("date", "Sun, 01 Mar 2026 10:20:00 GMT");
        let response = response.body(format!("<Error><Code>{code}</Code>{more}</Error>").into()).unwrap();
        let rejection = S3Rejection::of(&response, false).unwrap();
        (rejection.remedy("us-east-1", false), rejection.error())
    }

    #[test]
    fn the_code_decides_what_an_error_means() {
        use {ErrorKind::*, S3Remedy::*};
        let region = "<Region>eu-west-1</Region>";
        let unknown = "<Message>Unsupported header 'x-amz-checksum-sha256'</Message>";
        for (status, code, more, remedy, kind) in [
            (400, "RequestTimeout", "", Retry, Other),
            (409, "OperationAborted", "", Retry, Other),
            (409, "ConditionalRequestConflict", "", Retry, Other),
            (200, "InternalError", "", Retry, Other),
            (502, "", "", Retry, Other),
            (403, "RequestTimeTooSkewed", "", UseTime("2026-03-01T10:20:00Z".parse().unwrap()), PermissionDenied),
            (400, "AuthorizationHeaderMalformed", region, UseRegion("eu-west-1".into()), InvalidInput),
            (400, "InvalidArgument", unknown, OmitChecksum, InvalidInput),
            (400, "ExpiredToken", "", GiveUp, InvalidInput),
            (403, "AccessDenied", "", GiveUp, PermissionDenied),
            (404, "NoSuchKey", "", GiveUp, NotFound),
            (404, "NoSuchBucket", "", GiveUp, InvalidInput),
            (404, "NoSuchAccessPoint", "", GiveUp, InvalidInput),
            (409, "ObjectLockedByBucketPolicy", "", GiveUp, ResourceBusy),
            (416, "InvalidRange", "", GiveUp, UnexpectedEof),
            (412, "PreconditionFailed", "", GiveUp, AlreadyExists),
        ] {
            let (found, error) = judged(status, code, more);
            assert_eq!((found, error.kind()), (remedy, kind), "{code}");
        }
        let (remedy, error) = judged(301, "PermanentRedirect", &format!("{region}<Endpoint>b.store.test</Endpoint>"));
        assert!(remedy == GiveUp && error.to_string().contains("in region eu-west-1 at b.store.test"), "{error}");
    }
}
