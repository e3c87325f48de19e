//! SVG helpers shared by both charts. Colors follow the viewer's light or dark theme.

pub(crate) const WIDTH: f64 = 860.0;
pub(crate) const MARGIN: f64 = 12.0;

const STYLE: &str = "
svg { --paper: #fff; --ink: #1f2328; --faint: #59636e; --grid: #d8dee4; --theirs: #9aa4af;
  --node: #0969da; --cluster: #0f766e; --increx-replicas: #6e7781; --increx-fsync: #c2570c }
@media (prefers-color-scheme: dark) {
  svg { --paper: #0d1117; --ink: #f0f6fc; --faint: #9198a1; --grid: #30363d; --theirs: #59636e;
    --node: #58a6ff; --cluster: #2dd4bf; --increx-replicas: #9198a1; --increx-fsync: #f0883e }
}
text { font: 13px system-ui, -apple-system, 'Segoe UI', sans-serif; fill: var(--ink) }
.title { font-weight: 600; font-size: 15px }
.faint { font-size: 12px; fill: var(--faint) }
.middle { text-anchor: middle }
.end { text-anchor: end }
path { fill: none; stroke-linejoin: round }";

pub(crate) fn picture(title: &str, height: f64, body: &str) -> String {
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height:.0}\" role=\"img\">\
         <title>{title}</title><style>{STYLE}</style>\n\
         <rect width=\"100%\" height=\"100%\" rx=\"6\" style=\"fill: var(--paper)\"/>\n{}{body}</svg>\n",
        text("title", MARGIN, 26.0, title),
    )
}

/// Leaves out Markdown's backticks.
pub(crate) fn text(class: &str, x: f64, y: f64, words: &str) -> String {
    let words = words.replace('`', "");
    format!("<text class=\"{class}\" x=\"{x:.1}\" y=\"{y:.1}\">{words}</text>\n")
}
