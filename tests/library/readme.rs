//! Checks that the documents match the repository: links, `make` commands, and the sections of both READMEs.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const ENGLISH: &str = include_str!("../../README.md");
const CHINESE: &str = include_str!("../../README.zh-CN.md");

/// Returns the path and the text of every document.
fn documents() -> Vec<(PathBuf, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut files = vec![root.join("crates/client/README.md"), root.join("tests/system/README.md")];
    files.extend(
        ["examples", "clients/go", "clients/python", "clients/scenarios", "gateways/etcd"]
            .map(|dir| root.join(dir).join("README.md")),
    );
    let mut dirs = vec![root.join("docs")];
    for entry in fs::read_dir(root).expect("the repository is readable") {
        files.push(entry.expect("the repository is readable").path());
    }
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).expect("the directory is readable") {
            let path = entry.expect("the directory is readable").path();
            if path.is_dir() { dirs.push(path) } else { files.push(path) }
        }
    }
    files.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    let read = |path: PathBuf| {
        let text = fs::read_to_string(&path).expect("documents are UTF-8");
        (path, text)
    };
    let documents: Vec<(PathBuf, String)> = files.into_iter().map(read).collect();
    assert!(documents.len() > 40, "the documents were not found");
    documents
}

/// Returns the lines outside and inside code blocks.
fn split(text: &str) -> (Vec<&str>, Vec<&str>) {
    let mut in_block = false;
    let (mut prose, mut code) = (Vec::new(), Vec::new());
    for line in text.lines() {
        match line.trim_start().starts_with("```") {
            true => in_block = !in_block,
            false if in_block => code.push(line),
            false => prose.push(line),
        }
    }
    (prose, code)
}

/// Returns the anchors that GitHub creates for the headings of a document.
fn anchors(text: &str) -> BTreeSet<String> {
    let headings = split(text).0.into_iter().filter(|line| line.starts_with('#'));
    let is_kept = |letter: &char| letter.is_alphanumeric() || matches!(letter, ' ' | '-' | '_');
    let anchor = |line: &str| {
        let title = line.trim_start_matches('#').trim().to_lowercase();
        title.chars().filter(is_kept).collect::<String>().replace(' ', "-")
    };
    headings.map(anchor).collect()
}

#[test]
fn links_lead_to_existing_files_and_headings() {
    let mut broken = Vec::new();
    for (file, text) in documents() {
        let dir = file.parent().expect("a file has a directory");
        for line in split(&text).0 {
            for found in line.split("](").skip(1) {
                let target = found.split(')').next().unwrap_or_default();
                if target.starts_with("http") {
                    continue;
                }
                let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
                let path = if path.is_empty() { file.clone() } else { dir.join(path) };
                let has_anchor =
                    || fs::read_to_string(&path).is_ok_and(|linked| anchors(&linked).contains(anchor));
                if !path.exists() || !anchor.is_empty() && !has_anchor() {
                    broken.push(format!("{}: {target}", file.display()));
                }
            }
        }
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

#[test]
fn every_make_command_exists() {
    let targets: BTreeSet<&str> = include_str!("../../Makefile")
        .lines()
        .filter_map(|line| line.split_once(':'))
        .map(|(name, _)| name)
        .filter(|name| name.chars().all(|letter| letter.is_ascii_lowercase() || letter == '-'))
        .collect();
    let mut unknown = Vec::new();
    for (file, text) in documents() {
        let (prose, mut code) = split(&text);
        code.extend(prose.into_iter().flat_map(|line| line.split('`').skip(1).step_by(2)));
        for command in code.into_iter().flat_map(|line| line.split("&& ")) {
            let Some(target) = command.trim_start().strip_prefix("make ") else { continue };
            let end = target.find(|letter: char| !letter.is_ascii_lowercase() && letter != '-');
            let target = &target[..end.unwrap_or(target.len())];
            if !target.is_empty() && !targets.contains(target) {
                unknown.push(format!("{}: make {target}", file.display()));
            }
        }
    }
    assert!(unknown.is_empty(), "{}", unknown.join("\n"));
}

#[test]
fn both_readmes_have_the_same_structure() {
    // Code, links and the number of headings do not depend on the language.
    let skeleton = |text: &str| {
        let headings = text.lines().filter(|line| line.starts_with("## ")).count();
        let links: Vec<String> = text
            .split("](")
            .skip(1)
            .filter_map(|found| found.split(['#', ')']).next().map(str::to_string))
            .filter(|link| !link.starts_with("README"))
            .collect();
        (headings, links)
    };
    assert_eq!(skeleton(CHINESE), skeleton(ENGLISH));
}

#[test]
fn the_readmes_are_short() {
    for (name, text) in [("README.md", ENGLISH), ("README.zh-CN.md", CHINESE)] {
        let lines = text.lines().count();
        assert!(lines < 130, "{name} has {lines} lines; move details into docs/");
    }
}

#[test]
fn paths_of_sources_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut missing = Vec::new();
    for (file, text) in documents() {
        let spans = split(&text).0.into_iter().flat_map(|line| line.split('`').skip(1).step_by(2));
        let paths = spans.filter(|span| span.starts_with("src/") || span.starts_with("crates/"));
        missing
            .extend(paths.filter(|path| !root.join(path).exists()).map(|path| format!("{file:?}: {path}")));
    }
    assert!(missing.is_empty(), "{}", missing.join("\n"));
}

#[test]
fn the_index_lists_every_decision() {
    let index = include_str!("../../docs/decisions/README.md");
    for entry in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/decisions")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        assert!(name == "README.md" || index.contains(&name), "add {name} to docs/decisions/README.md");
    }
}

/// The book only has the pages that the index lists.
#[test]
fn the_index_lists_every_page() {
    let index = include_str!("../../docs/README.md");
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs");
    for (file, _) in documents() {
        let Ok(page) = file.strip_prefix(&docs) else { continue };
        if page.starts_with("decisions") || page == Path::new("README.md") {
            continue;
        }
        let link = format!("]({})", page.display());
        let is_listed =
            index.lines().any(|line| line.trim_start().starts_with("- [") && line.contains(&link));
        assert!(is_listed, "add {} to docs/README.md", page.display());
    }
}
