//! Pages and example manifests agree with the code.

use copepod_api::decode;

use super::{
    crates::CRATES,
    hold,
    workspace::{files, read, root, shown},
};

#[test]
fn the_architecture_is_a_map_of_all_crates() {
    let map = read(&root().join("ARCHITECTURE.md"));
    let names = CRATES.iter().map(|rule| format!("`{}`{}", rule.name, if rule.is_pure { "†" } else { "" }));
    let faults: Vec<String> = names.filter(|name| !map.contains(name)).map(|it| format!("{it} is missing")).collect();
    hold("ARCHITECTURE.md names every crate, and marks pure ones with †", "add the crate to its table", faults);
}

#[test]
fn example_manifests_are_good() {
    let mut faults = Vec::new();
    for file in files() {
        // A cluster test applies the Compose project.
        let is_manifest = file.starts_with(root().join("manifests")) && !file.ends_with("django/compose.yaml");
        if !is_manifest || file.extension().is_none_or(|end| end != "yaml" && end != "yml") {
            continue;
        }
        let documents = match decode::yaml_documents(read(&file).as_bytes(), &decode::DecodeLimits::default()) {
            Ok(documents) => documents,
            Err(error) => {
                faults.push(format!("{}: {error}", shown(&file)));
                continue;
            }
        };
        if documents.is_empty() {
            faults.push(format!("{} is empty", shown(&file)));
        }
        for document in documents {
            let place = format!("{}:{}", shown(&file), document.line);
            faults.extend(document.duplicates.iter().map(|field| format!("{place}: {} is written twice", field.path)));
            let api_version = document.value["apiVersion"].as_str().unwrap_or_default();
            let kind = document.value["kind"].as_str().unwrap_or_default();
            let is_served = copepod_registry::entries()
                .iter()
                .any(|entry| entry.kind.api_version() == api_version && entry.kind.name == kind);
            if !is_served {
                faults.push(format!("{place}: no kind {kind:?} in {api_version:?} is served"));
            }
        }
    }
    hold(
        "everything under manifests/ parses and is of a kind that is served",
        "mend the manifest, or keep it back until its kind is there",
        faults,
    );
}

#[test]
fn pages_name_what_is_there() {
    let files = files();
    let shown_files: Vec<String> = files.iter().map(|file| format!("/{}", shown(file))).collect();
    let is_named = |word: &&str| {
        let is_source = [".rs", ".proto", ".toml", ".txt", ".tsv"].iter().any(|end| word.ends_with(end));
        is_source && word.contains('/') && !word.starts_with('/') && !word.contains([' ', '<', '*', ':'])
    };
    let mut faults = Vec::new();
    for page in files.iter().filter(|file| file.extension().is_some_and(|end| end == "md")) {
        let text = read(page);
        // What stands between backticks is every second piece.
        let missing = text.split('`').skip(1).step_by(2).filter(is_named).filter(|word| {
            let end = format!("/{word}");
            !shown_files.iter().any(|file| file.ends_with(&end))
        });
        faults.extend(missing.map(|word| format!("{}: {word}", shown(page))));
        let links = text.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(target, _)| target);
        let directory = page.parent().unwrap_or(page);
        for target in links.filter(|target| !target.starts_with("http")) {
            let (file, heading) = target.split_once('#').unwrap_or((target, ""));
            let linked = if file.is_empty() { page.clone() } else { directory.join(file) };
            let has_heading = || heading.is_empty() || read(&linked).lines().any(|line| anchor(line) == heading);
            if !linked.exists() || !has_heading() {
                faults.push(format!("{}: ({target})", shown(page)));
            }
        }
    }
    hold(
        "pages name files that are there, and link to pages and headings that are there",
        "when a file moves, or an idea moves to another file, the pages move with it",
        faults,
    );
}

/// What a heading is linked by.
fn anchor(line: &str) -> String {
    let Some(heading) = line.strip_prefix('#') else { return String::new() };
    let heading = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    heading.chars().filter(|letter| letter.is_alphanumeric() || *letter == '-' || *letter == '_').collect()
}
