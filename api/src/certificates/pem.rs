//! PEM (RFC 7468): bytes in base64 between two lines that name their type.

use base64::{Engine, prelude::BASE64_STANDARD};

/// The content between a `BEGIN` line and its `END` line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PemBlock {
    pub label: String,
    pub content: Vec<u8>,
}

/// All blocks of a text. Text around the blocks is for people and is ignored.
pub fn blocks(text: &str) -> Result<Vec<PemBlock>, String> {
    let mut blocks = Vec::new();
    let mut lines = text.lines().map(str::trim);
    while let Some(line) = lines.next() {
        let label = line.strip_prefix("-----BEGIN ").and_then(|rest| rest.strip_suffix("-----"));
        let Some(label) = label else { continue };
        let end = format!("-----END {label}-----");
        let mut content = String::new();
        loop {
            match lines.next() {
                Some(line) if line == end => break,
                Some(line) => content.push_str(line),
                None => return Err(format!("the PEM block {label} has no END line")),
            }
        }
        let content =
            BASE64_STANDARD.decode(content).map_err(|error| format!("the PEM block {label} is not base64: {error}"))?;
        blocks.push(PemBlock { label: label.to_owned(), content });
    }
    Ok(blocks)
}

/// Lines of 64 characters, as is usual.
pub fn write(label: &str, content: &[u8]) -> String {
    const LINE_BYTES: usize = 48;
    let lines: Vec<String> = content.chunks(LINE_BYTES).map(|line| BASE64_STANDARD.encode(line)).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_can_be_read() {
        for length in [1, 47, 48, 49, 200] {
            let content: Vec<u8> = (0..length).collect();
            let text = write("THING", &content);
            assert!(text.lines().all(|line| line.len() <= 64));
            assert_eq!(
                blocks(&format!("{text}{text}")).unwrap(),
                vec![PemBlock { label: "THING".to_owned(), content }; 2]
            );
        }
    }
}
