//! Writes an answer. Where it ends is said by its body, whatever pods and filters have put into its headers.

use std::{future::poll_fn, io, io::Write, pin::Pin, task::Poll, time::SystemTime};

use bytes::Buf;
use http::{Response, StatusCode, header};
use http_body::Body;
use http_body_util::BodyExt;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use super::Client;
use crate::{pods::has_word, requests::AnswerBody};

/// Returns whether the connection goes on.
pub async fn write<S: AsyncRead + AsyncWrite + Unpin>(
    client: &mut Client<S>,
    mut response: Response<AnswerBody>,
    is_head: bool,
    is_last: bool,
) -> io::Result<bool> {
    let is_last = is_last || has_word(response.headers(), &header::CONNECTION, "close");
    let has_body = !is_head && !matches!(response.status(), StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
    // All that is not data waits here for the next write.
    let mut text = head(&response, has_body, is_last)?;
    let body = response.body_mut();
    let mut n_left = if has_body { body.size_hint().exact() } else { Some(0) };
    while has_body && !body.is_end_stream() {
        let frame = match poll_fn(|cx| Poll::Ready(Pin::new(&mut *body).poll_frame(cx))).await {
            Poll::Ready(frame) => frame,
            Poll::Pending => {
                client.stream.write_all(&std::mem::take(&mut text)).await?;
                client.stream.flush().await?;
                client.unless_gone(body.frame()).await?
            }
        };
        // The client has not asked for trailers.
        let Some(Ok(data)) = frame.transpose()?.map(|frame| frame.into_data()) else { break };
        match &mut n_left {
            _ if data.is_empty() => continue,
            Some(n_left) => *n_left = n_left.checked_sub(data.len() as u64).ok_or(io::ErrorKind::InvalidData)?,
            None => write!(text, "{:X}\r\n", data.len())?,
        }
        client.stream.write_all_buf(&mut Buf::chain(&text[..], data)).await?;
        text.clear();
        if n_left.is_none() {
            text.extend_from_slice(b"\r\n");
        }
    }
    match n_left {
        None => text.extend_from_slice(b"0\r\n\r\n"),
        Some(0) => (),
        Some(_) => return Err(io::ErrorKind::UnexpectedEof.into()),
    }
    client.stream.write_all(&text).await?;
    client.stream.flush().await?;
    Ok(!is_last)
}

fn head(response: &Response<AnswerBody>, has_body: bool, is_last: bool) -> io::Result<Vec<u8>> {
    let mut text = Vec::with_capacity(512);
    let mut line = |parts: [&[u8]; 4]| parts.iter().for_each(|part| text.extend_from_slice(part));
    let status = response.status();
    line([b"HTTP/1.1 ", status.as_str().as_bytes(), b" ", status.canonical_reason().unwrap_or_default().as_bytes()]);
    let mut has_date = false;
    for (name, value) in response.headers() {
        match *name {
            // Without a body it is about the one that a GET would have.
            header::CONTENT_LENGTH if has_body || status == StatusCode::NO_CONTENT => continue,
            header::TRANSFER_ENCODING | header::CONNECTION => continue,
            header::DATE => has_date = true,
            _ => (),
        }
        line([b"\r\n", name.as_str().as_bytes(), b": ", value.as_bytes()]);
    }
    if !has_date {
        write!(text, "\r\ndate: {}", httpdate::HttpDate::from(SystemTime::now()))?;
    }
    if is_last {
        text.extend_from_slice(b"\r\nconnection: close");
    }
    match response.body().size_hint().exact() {
        _ if !has_body => (),
        Some(length) => write!(text, "\r\ncontent-length: {length}")?,
        None => text.extend_from_slice(b"\r\ntransfer-encoding: chunked"),
    }
    text.extend_from_slice(b"\r\n\r\n");
    Ok(text)
}
