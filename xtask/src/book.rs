//! `cargo xtask book`: builds the manual with mdBook, and checks the links of the site.
//!
//! Pages link to files outside `docs`, which mdBook would not publish. The site is therefore built
//! from a copy that has the layout of the repository, so the same relative links work in both.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

use crate::setup;
use crate::shell::{self, root, target};

/// Files and directories of the repository that the site contains.
const SOURCES: [&str; 4] = ["docs", "contrib", "CHANGELOG.md", "SECURITY.md"];
/// End of the table of contents, with the pages outside `docs`.
const PROJECT_PAGES: &str = "
# Project

- [Security](SECURITY.md)
- [Changelog](CHANGELOG.md)
";
/// Replaces mdBook's start page: that is a copy of the first chapter, whose links work only inside
/// `docs`.
const START_PAGE: &str = r#"<!DOCTYPE html>
<title>weave</title>
<meta http-equiv="refresh" content="0; url=docs/README.html">
<a href="docs/README.html">The weave manual</a>
"#;

/// HTML pages by their canonical paths.
type Pages = BTreeMap<PathBuf, String>;

/// Builds the site into `target/book`. Fails if a link leads to no file or heading of the site.
pub fn run() -> Result<()> {
    let source = target().join("book-source");
    let site = target().join("book");
    copy_sources(&source)?;

    let mut command = Command::new(setup::rust_program("mdbook", "0.5.2")?);
    command
        .arg("build")
        .arg(root())
        .arg("--dest-dir")
        .arg(&site);
    command.env("MDBOOK_BOOK__SRC", &source);
    shell::run(&mut command)?;

    let start = site.join("index.html");
    fs::write(&start, START_PAGE)?;
    check_links(&site.canonicalize()?)?;
    println!("The manual is at {}", start.display());
    Ok(())
}

fn copy_sources(directory: &Path) -> Result<()> {
    if directory.exists() {
        fs::remove_dir_all(directory)?;
    }
    fs::create_dir_all(directory)?;

    let mut copy = Command::new("cp");
    copy.arg("-R")
        .args(SOURCES)
        .arg(directory)
        .current_dir(root());
    shell::run(&mut copy)?;

    let summary = fs::read_to_string(root().join("docs/SUMMARY.md"))?;
    let summary = summary.replace("](", "](docs/") + PROJECT_PAGES;
    Ok(fs::write(directory.join("SUMMARY.md"), summary)?)
}

fn check_links(site: &Path) -> Result<()> {
    let pages = read_pages(site)?;
    let mut broken = Vec::new();
    for (page, html) in &pages {
        let links = [attributes(html, "href"), attributes(html, "src")].concat();
        ensure!(!links.is_empty(), "found no links in {}", page.display());
        for link in links {
            let is_external = link.contains(':');
            if !is_external && !resolves(site, &pages, page, link) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }

    ensure!(
        broken.is_empty(),
        "broken links; a page can link to headings and files, but not directories, in {}:\n{}",
        SOURCES.join(", "),
        broken.join("\n")
    );
    Ok(())
}

fn read_pages(directory: &Path) -> Result<Pages> {
    let mut pages = Pages::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            pages.extend(read_pages(&path)?);
        } else if path.extension().is_some_and(|kind| kind == "html") {
            let html = fs::read_to_string(&path)?;
            pages.insert(path, html);
        }
    }
    Ok(pages)
}

/// Returns whether a link on `page` leads to a file of the site, and to an element in it if it
/// names one.
fn resolves(site: &Path, pages: &Pages, page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let path = match file {
        "" => page.to_owned(),
        file => page.with_file_name(file),
    };
    let Ok(path) = path.canonicalize() else {
        return false;
    };

    if anchor.is_empty() {
        return path.starts_with(site) && path.is_file();
    }
    let html = pages.get(&path);
    html.is_some_and(|html| attributes(html, "id").contains(&anchor))
}

/// Returns the values of an attribute in all tags. mdBook puts values in double quotes, and escapes
/// `<` in text.
fn attributes<'a>(html: &'a str, name: &str) -> Vec<&'a str> {
    let start = format!(" {name}=\"");
    let values = html.split('<').filter_map(|rest| {
        let (tag, _) = rest.split_once('>')?;
        let (_, value) = tag.split_once(start.as_str())?;
        value.split('"').next()
    });
    values.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_count_only_inside_tags() {
        let html = r#"<a id="a" href="b.html#c"> href="text"</a><p data-id="d">"#;
        assert_eq!(attributes(html, "href"), ["b.html#c"]);
        assert_eq!(attributes(html, "id"), ["a"]);
    }

    #[test]
    fn a_link_needs_a_file_inside_the_site_and_its_anchor() -> Result<()> {
        let site = root().join("docs").canonicalize()?;
        let page = site.join("README.md");
        let pages = Pages::from([(page.clone(), r#"<h1 id="top">"#.to_owned())]);
        for link in ["#top", "spec/../README.md#top", "book.css"] {
            assert!(resolves(&site, &pages, &page, link), "{link}");
        }
        for link in ["#bottom", "missing.html", "spec", "../Cargo.toml"] {
            assert!(!resolves(&site, &pages, &page, link), "{link}");
        }
        Ok(())
    }
}
