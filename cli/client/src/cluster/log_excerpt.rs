//! The lines of a container's log that most likely say why it fails.

use k8s_openapi::api::core::v1::Pod;
use kube_core::subresource::LogParams;

use crate::connection::Client;

const LAST_LINES: usize = 10;

/// How far back an error is looked for. A program's buffered output often reaches the log after its error message.
const SEARCHED_LINES: i64 = 200;

const ERROR_WORDS: [&str; 4] = ["error", "fatal", "panic", "exception"];

/// The server masks the values of the namespace's Secrets. `None` if the log cannot be read; the user may lack the permission.
pub async fn read(
    client: &Client,
    namespace: &str,
    pod: &str,
    container: Option<&str>,
    previous: bool,
) -> Option<Vec<String>> {
    let container = container.map(str::to_owned);
    let params = LogParams { container, previous, tail_lines: Some(SEARCHED_LINES), ..LogParams::default() };
    let client = client.without_warnings();
    let mut log = client.api::<Pod>(namespace).logs(pod, &params, &[("masked", "true")]).await.ok()?.ok()?;
    let mut lines = Vec::new();
    while let Some(line) = log.line().await {
        lines.push(String::from_utf8_lossy(&line).into_owned());
    }
    Some(excerpt(lines))
}

/// The last lines. If they name no error, the last line that does comes first.
fn excerpt(mut lines: Vec<String>) -> Vec<String> {
    let start = lines.len().saturating_sub(LAST_LINES);
    let names_error = |line: &String| ERROR_WORDS.iter().any(|word| line.to_lowercase().contains(word));
    let error = lines.iter().rposition(names_error).filter(|error| *error < start);
    let before = error.map(|error| [Some(lines[error].clone()), (error + 1 < start).then(|| "...".to_owned())]);
    before.into_iter().flatten().flatten().chain(lines.split_off(start)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_before_the_last_lines_is_shown_too() {
        let shown = |error_at: usize, n_lines: usize| {
            let line =
                |number| if number == error_at { "initdb: Error: denied".to_owned() } else { format!("{number}") };
            excerpt((0..n_lines).map(line).collect()).join("|")
        };
        assert_eq!(shown(0, 12), "initdb: Error: denied|...|2|3|4|5|6|7|8|9|10|11");
        assert_eq!(shown(1, 12), "initdb: Error: denied|2|3|4|5|6|7|8|9|10|11");
        assert_eq!(shown(3, 12), "2|initdb: Error: denied|4|5|6|7|8|9|10|11");
        assert_eq!(shown(9, 2), "0|1");
    }
}
