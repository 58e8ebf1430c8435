//! Renders the dashboard's pages from the current state of runs.
//!
//! A page is a list of `Section`s, built from a `LiveRun`, the selected `Tab` and the user's `View`. It loads
//! no external resources, and its script updates only the sections that have changed. A tab always has the
//! same sections, even if some are empty.

mod breakdown;
mod chart;
mod clients;
mod curves;
mod data;
mod markup;
mod network;
mod rounds;
mod runs;
mod servers;
mod sites;
#[cfg(test)]
mod tests;
mod view;
mod workers;

use crate::html::{STYLE, escape, generated_css};
pub use data::*;
pub use markup::Section;
pub use runs::overview;
pub use sites::{LiveCombiner, LiveSite, LiveStudy, LiveValidation};
pub use view::{Tab, View, XAxis};

/// The CSS that the dashboard adds to `STYLE`.
const LIVE_STYLE: &str = include_str!("live.css");
/// The JavaScript that every page loads from `/live.js`.
pub const SCRIPT: &str = include_str!("live.js");

/// Renders the sections of one tab of a run.
pub fn sections(run: &LiveRun, tab: Tab, view: &View) -> Vec<Section> {
    let mut sections =
        vec![Section::new("state", runs::status_header(run)), Section::new("tabs", runs::tabs(run, tab))];
    sections.extend(match tab {
        Tab::Run => [sites::sections(run), curves::sections(run, view)].concat(),
        Tab::Network => network::sections(run, view),
        Tab::Workers => workers::sections(run, view),
        Tab::Servers => servers::sections(run),
        Tab::Rounds => [rounds::sections(run), clients::sections(run, view)].concat(),
    });
    sections
}

/// Wraps sections in a complete HTML page. The page subscribes to server-sent events at its own URL to
/// receive changed sections. `root` leads from the page to the list of runs.
pub fn page(title: &str, root: &str, sections: &[Section]) -> String {
    let body: String = sections
        .iter()
        .map(|Section { id, html }| format!("<section id=\"{id}\">{html}</section>\n"))
        .collect();
    format!(
        r#"<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{0}</title>
<link rel="icon" href="data:,">
<style>
{STYLE}{1}{LIVE_STYLE}</style>
</head>
<body>
<header><a href="{root}">All runs</a> <h1>{0}</h1> <span id="link" role="status">connecting</span></header>
<main>
{body}</main>
<div id="cursor" hidden></div><output id="readout" hidden></output>
<script src="{root}live.js"></script>
</body>
</html>
"#,
        escape(title),
        generated_css(),
    )
}
