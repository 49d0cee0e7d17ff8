//! Merges the results of a log search from several nodes by time, holding one piece of each.

use std::{cmp::Reverse, collections::BinaryHeap};

use bytes::{Bytes, BytesMut};
use copepod_api::log_search::{FAILED_PREFIX, notice};
use futures::{Stream, StreamExt, stream};

use crate::tunnels::LogStream;

/// The longest line that is accepted from a node. Nodes split lines well before this.
const LINE_BYTES_MAX: usize = 2 << 20;

/// The most lines in one piece of the response.
pub const BATCH_LINES: usize = 64;

/// The results of one node.
pub struct NodeLogLines {
    node: String,
    pieces: Option<LogStream>,
    held: BytesMut,
}

impl NodeLogLines {
    pub fn new(node: String, pieces: LogStream) -> NodeLogLines {
        NodeLogLines { node, pieces: Some(pieces), held: BytesMut::new() }
    }

    /// Returns the next line with its line feed. A failure becomes the last line, so that the other nodes continue.
    pub async fn next_line(&mut self) -> Option<Bytes> {
        let pieces = self.pieces.as_mut()?;
        let failure = loop {
            if let Some(end) = self.held.iter().position(|byte| *byte == b'\n') {
                return Some(self.held.split_to(end + 1).freeze());
            }
            match pieces.next().await {
                Some(Ok(piece)) if self.held.len() <= LINE_BYTES_MAX => self.held.extend_from_slice(&piece),
                Some(Err(status)) => break Some(status.message().to_owned()),
                None if self.held.is_empty() => break None,
                _ => break Some("it sent an incomplete line".to_owned()),
            }
        };

        self.pieces = None;
        Some(notice(FAILED_PREFIX, &format!("the search on node {} failed: {}", self.node, failure?)).into())
    }
}

pub fn by_time(nodes: Vec<NodeLogLines>) -> impl Stream<Item = Vec<u8>> + Send {
    let merge = NodeMerge { due: (0..nodes.len()).collect(), nodes, heads: BinaryHeap::new() };
    stream::unfold(merge, NodeMerge::next_line).ready_chunks(BATCH_LINES).map(|lines: Vec<Bytes>| lines.concat())
}

struct NodeMerge {
    nodes: Vec<NodeLogLines>,
    /// The next line of each node, with the node's index.
    heads: BinaryHeap<Reverse<(Bytes, usize)>>,
    /// The nodes whose next line is not in `heads` yet.
    due: Vec<usize>,
}

impl NodeMerge {
    async fn next_line(mut self) -> Option<(Bytes, NodeMerge)> {
        while let Some(index) = self.due.pop() {
            if let Some(line) = self.nodes[index].next_line().await {
                self.heads.push(Reverse((line, index)));
            }
        }

        let Reverse((line, index)) = self.heads.pop()?;
        self.due.push(index);
        Some((line, self))
    }
}

#[cfg(test)]
mod tests {
    use copepod_api::Status;

    use super::*;

    #[tokio::test]
    async fn lines_are_merged_and_a_failing_node_does_not_end_the_search() {
        let first = [Ok(Bytes::from("1 z\n1 a\n4")), Ok(Bytes::from(" d\n"))];
        let second = [Ok(Bytes::from("2 b\n3")), Err(Status::bad_request("lost"))];
        let nodes = [first, second].map(|pieces| NodeLogLines::new("n".to_owned(), Box::pin(stream::iter(pieces))));

        let merged = String::from_utf8(by_time(nodes.into()).concat().await).unwrap();
        assert_eq!(merged, "1 z\n1 a\n2 b\n!failed the search on node n failed: lost\n4 d\n");
    }
}
