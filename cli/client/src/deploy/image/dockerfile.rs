//! Finds the images that a Dockerfile builds on.
//!
//! Only the stages that the target needs count, because the services of a project often share one Dockerfile.

use std::collections::{BTreeMap, BTreeSet};

/// An image in `FROM`, `COPY --from` or `RUN --mount`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BaseImage {
    pub name: String,
    /// Whether `FROM --platform` selects its platform, instead of the build.
    pub has_own_platform: bool,
}

/// The image whose layers are the lowest ones of a build's result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FinalBase {
    pub name: String,
    /// The build adds at most this many layers.
    pub n_added_layers: usize,
}

struct Stage {
    name: Option<String>,
    /// What `FROM` names, if that can be expanded.
    base: Option<String>,
    /// How many of its instructions can add a layer.
    n_layers: usize,
    /// Its base and its other sources, each of which is an image or a stage.
    sources: Vec<BaseImage>,
}

/// Returns the images that a build of `target` reads. A name that cannot be expanded is left out.
pub fn base_images(
    text: &str,
    target: Option<&str>,
    arguments: &BTreeMap<String, String>,
    architecture: &str,
) -> Vec<BaseImage> {
    let stages = stages(text, arguments, architecture);
    let find = |name: &str| {
        let is_named = |stage: &Stage| stage.name.as_ref().is_some_and(|own| own.eq_ignore_ascii_case(name));
        stages.iter().position(is_named).or(name.parse::<usize>().ok().filter(|index| *index < stages.len()))
    };

    let mut open = Vec::from_iter(target.map_or(stages.len().checked_sub(1), find));
    let mut seen = BTreeSet::new();
    let mut images = Vec::new();
    while let Some(index) = open.pop() {
        if !seen.insert(index) {
            continue;
        }
        for source in &stages[index].sources {
            // `FROM node AS node` means the image.
            match find(&source.name).filter(|other| *other != index) {
                Some(other) => open.push(other),
                None if source.name == "scratch" || images.contains(source) => (),
                None => images.push(source.clone()),
            }
        }
    }
    images
}

/// Follows `FROM` from the target to an image, which may be `scratch`.
pub fn final_base(
    text: &str,
    target: Option<&str>,
    arguments: &BTreeMap<String, String>,
    architecture: &str,
) -> Option<FinalBase> {
    let stages = stages(text, arguments, architecture);
    let find = |name: &str, among: &[Stage]| {
        among.iter().position(|stage| stage.name.as_ref().is_some_and(|own| own.eq_ignore_ascii_case(name)))
    };

    let mut index = target.map_or(stages.len().checked_sub(1), |name| find(name, &stages))?;
    let mut n_added_layers = 0;
    loop {
        n_added_layers += stages[index].n_layers;
        let name = stages[index].base.clone()?;
        match find(&name, &stages[..index]) {
            Some(earlier) => index = earlier,
            None => return Some(FinalBase { name, n_added_layers }),
        }
    }
}

fn stages(text: &str, arguments: &BTreeMap<String, String>, architecture: &str) -> Vec<Stage> {
    let instructions = instructions(text);
    let mut variables = BTreeMap::from([("TARGETOS", "linux".to_owned()), ("TARGETARCH", architecture.to_owned())]);
    let mut stages: Vec<Stage> = Vec::new();

    for instruction in &instructions {
        let mut words = instruction.split_whitespace().peekable();
        let command = words.next().unwrap_or_default().to_ascii_uppercase();
        let flags: Vec<&str> = std::iter::from_fn(|| words.next_if(|word| word.starts_with("--"))).collect();

        if command == "ARG" && stages.is_empty() {
            for word in words {
                let (name, default) = word.split_once('=').unwrap_or((word, ""));
                let predefined = variables.get(name).filter(|_| name == word);
                let value = arguments.get(name).or(predefined).cloned().or_else(|| expand(default, &variables));
                variables.extend(value.map(|value| (name, value)));
            }
        } else if command == "FROM" {
            let has_own_platform = flags.iter().any(|flag| flag.starts_with("--platform="));
            let base = words.next().and_then(|name| expand(name, &variables));
            let sources = Vec::from_iter(base.clone().map(|name| BaseImage { name, has_own_platform }));
            stages.push(Stage { name: words.nth(1).map(str::to_owned), base, n_layers: 0, sources });
        } else if let Some(stage) = stages.last_mut() {
            stage.n_layers += usize::from(["RUN", "COPY", "ADD", "WORKDIR"].contains(&command.as_str()));

            let mounts = flags.iter().filter_map(|flag| flag.strip_prefix("--mount="));
            let mounted = mounts.flat_map(|mount| mount.split(',')).filter_map(|field| field.strip_prefix("from="));
            let names = flags.iter().filter_map(|flag| flag.strip_prefix("--from=")).chain(mounted);
            let names = names.filter_map(|name| expand(name, &variables));
            stage.sources.extend(names.map(|name| BaseImage { name, has_own_platform: false }));
        }
    }
    stages
}

/// Joins continued lines, and removes comments and here-documents. Those may contain a line such as `from os import path`.
fn instructions(text: &str) -> Vec<String> {
    let mut lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
    let mut directives = lines.clone().take_while(|line| line.starts_with('#'));
    let escape = if directives.any(|line| line.replace(' ', "") == "#escape=`") { '`' } else { '\\' };

    let mut instructions = Vec::new();
    let mut current = String::new();
    while let Some(line) = lines.next() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        if let Some(start) = line.strip_suffix(escape) {
            current.push_str(start);
            current.push(' ');
            continue;
        }

        current.push_str(line);
        for marker in current.split_whitespace().filter_map(|word| word.strip_prefix("<<")) {
            let end = marker.trim_start_matches('-').trim_matches(['"', '\'']);
            let mut rest = lines.clone();
            if !end.is_empty() && rest.any(|line| line == end) {
                lines = rest;
            }
        }
        instructions.push(std::mem::take(&mut current));
    }
    instructions
}

/// Expands `$NAME`, `${NAME}`, `${NAME:-DEFAULT}` and `${NAME:+OTHER}`. Returns `None` for an unknown variable or form.
fn expand(word: &str, variables: &BTreeMap<&str, String>) -> Option<String> {
    let mut expanded = String::new();
    let mut rest = word;
    while let Some((before, after)) = rest.split_once('$') {
        expanded.push_str(before);
        let is_end = |letter: char| !letter.is_ascii_alphanumeric() && letter != '_';
        let (reference, after) = match after.strip_prefix('{') {
            Some(braced) => braced.split_once('}')?,
            None => after.split_at(after.find(is_end).unwrap_or(after.len())),
        };
        rest = after;

        let (name, operation) = reference.split_at(reference.find(is_end).unwrap_or(reference.len()));
        let value = variables.get(name).map(String::as_str);
        let is_set = value.is_some_and(|value| !value.is_empty());
        let text = match operation.split_at_checked(2) {
            None if operation.is_empty() => value?.to_owned(),
            Some((":-", _)) if is_set => value?.to_owned(),
            Some((":+", _)) if !is_set => String::new(),
            Some((":-" | ":+", other)) => expand(other, variables)?,
            _ => return None,
        };
        expanded.push_str(&text);
    }

    expanded.push_str(rest);
    Some(expanded.replace(['"', '\''], ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_images_that_the_target_reads_are_found() {
        let stages = "FROM debian AS lib\nFROM shop-lib AS web\nFROM node as node\nCOPY --from=0 /a /a";
        for (text, target, expected) in [
            ("from --platform=$BUILDPLATFORM a\nCOPY --link --from=b:1 / /", None, "a b:1"),
            ("FROM scratch\nRUN --mount=type=bind,from=a \\\n# note\n  --mount=from=b ls --from=c", None, "a b"),
            ("# escape=`\r\nFROM `\r\n  a\r\n", None, "a"),
            ("FROM a\nRUN python <<-'END'\nfrom os import path\nEND\nCOPY --from=b / /", None, "a b"),
            ("ARG NAME=\"a\" TAG=1\nARG ALL=$NAME:${TAG}\nFROM $ALL", None, "a:given"),
            ("ARG HOST\nFROM ${HOST:+$HOST/}${NAME:-a}", None, "a"),
            ("FROM a AS on-arm64\nFROM b AS on-amd64\nFROM on-$TARGETARCH", None, "a"),
            ("FROM a:$BUILDARCH", None, ""),
            (stages, Some("lib"), "debian"),
            (stages, Some("WEB"), "shop-lib"),
            (stages, None, "node debian"),
        ] {
            let arguments = BTreeMap::from([("TAG".to_owned(), "given".to_owned())]);
            let names: Vec<String> =
                base_images(text, target, &arguments, "arm64").into_iter().map(|it| it.name).collect();
            assert_eq!(names.join(" "), expected, "{text}");
        }
    }
}
