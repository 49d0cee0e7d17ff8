//! `copepod reference`: the manual's reference of all commands, generated from their help.

use clap::{Arg, Command};

use crate::help::{self, description};

/// The reference as Markdown, as in `docs/reference/commands.md`.
pub fn commands(mut root: Command) -> String {
    root.build();
    let mut text = format!("## Global flags\n\n{}", table(root.get_arguments().filter(|arg| arg.is_global_set())));
    for (heading, names) in help::GROUPS {
        text.push_str(&format!("\n## {heading}\n"));
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            text.push_str(&section(&root, command, command.get_name()));
        }
    }
    text
}

/// The section of a command, followed by those of its subcommands.
fn section(root: &Command, command: &Command, path: &str) -> String {
    let paragraphs = help::paragraphs(command);
    let usage = command.clone().render_usage().to_string();
    let usage: Vec<_> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
    let mut text =
        format!("\n### copepod {path}\n\n{}\n\n```text\n{}\n```\n", paragraphs.join("\n\n"), usage.join("\n"));
    let is_own = |arg: &&Arg| !arg.is_hide_set() && root.get_arguments().all(|global| global.get_id() != arg.get_id());
    if matches!(path, "server" | "agent") || path.starts_with("install ") {
        text.push_str("\n[Settings](settings.md) lists the flags.\n");
    } else if command.get_arguments().any(|arg| is_own(&arg)) {
        text.push_str(&format!("\n{}", table(command.get_arguments().filter(is_own))));
    }
    let examples = help::examples(command);
    if !examples.is_empty() {
        text.push_str(&format!("\n```sh\n{}\n```\n", examples.join("\n")));
    }
    text.extend(help::subcommands(command).map(|below| section(root, below, &format!("{path} {}", below.get_name()))));
    text
}

fn table<'a>(args: impl Iterator<Item = &'a Arg>) -> String {
    let row = |arg: &Arg| {
        let short = arg.get_short().map(|letter| format!("-{letter}, ")).unwrap_or_default();
        let variable = arg.get_env().map(|name| format!(" [env: `{}`]", name.to_string_lossy())).unwrap_or_default();
        let usage = arg.to_string().replace('|', "\\|");
        format!("| `{short}{usage}` | {}{variable} |\n", description(arg))
    };
    format!("| Argument | Description |\n|---|---|\n{}", args.map(row).collect::<String>())
}

#[cfg(test)]
mod tests {
    use std::{env, fs, path::Path};

    use clap::CommandFactory;

    /// Separates the introduction of a page from its generated part.
    const MARKER: &str =
        "<!-- Generated from here on. To update: COPEPOD_UPDATE_DOCS=1 cargo test -p copepod-cli -->\n\n";

    #[test]
    fn the_reference_pages_are_current() {
        for (name, generated) in [
            ("commands.md", super::commands(crate::command_line::Cli::command())),
            ("settings.md", crate::settings::reference()),
        ] {
            let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference").join(name);
            let page = fs::read_to_string(&path).unwrap();
            let (introduction, stored) = page.split_once(MARKER).expect("the page has the marker");
            if env::var_os("COPEPOD_UPDATE_DOCS").is_some() {
                fs::write(&path, format!("{introduction}{MARKER}{generated}")).unwrap();
            } else {
                assert!(stored == generated, "docs/reference/{name} is outdated; rerun with COPEPOD_UPDATE_DOCS=1");
            }
        }
    }
}
