//! SVG primitives, and figures that combine a wide drawing, a narrow drawing, a legend and a caption.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::axis::Axis;
use super::escape::{escape, px};
use super::legend::LegendEntry;

/// The characters that a `data:` link encodes.
const NOT_IN_LINKS: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'=').remove(b'/');

/// The target size of a drawing. Units are CSS pixels at that size.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Canvas {
    pub(crate) width: f64,
    /// The approximate width of a character in the label font.
    pub(crate) character_width: f64,
    pub(crate) is_narrow: bool,
}

/// The canvas for print and for pages at least 720 px wide. It is never scaled below 90% of its size.
pub(crate) const WIDE: Canvas = Canvas { width: 680.0, character_width: 7.0, is_narrow: false };

/// The canvas for narrow pages. Its width is that of a 360 px page minus the margins.
pub(crate) const NARROW: Canvas = Canvas { width: 336.0, character_width: 6.4, is_narrow: true };

impl Canvas {
    /// Returns `narrow` on the narrow canvas, and `wide` otherwise.
    pub(crate) fn wide_or_narrow<T>(&self, wide: T, narrow: T) -> T {
        if self.is_narrow { narrow } else { wide }
    }
}

/// The height and SVG elements of a drawing.
#[derive(Debug)]
pub(crate) struct Drawing {
    pub(crate) height: f64,
    /// The SVG elements, without the enclosing `svg` tag.
    pub(crate) body: String,
}

/// A chart in both sizes, with its title, legend and caption.
#[derive(Debug)]
pub(crate) struct Figure {
    pub(crate) title: String,
    pub(crate) legend: Vec<LegendEntry>,
    /// Plain text that explains how to read the figure.
    pub(crate) caption: String,
    /// The drawing for print and wide pages.
    pub(crate) wide: Drawing,
    /// The drawing for narrow pages.
    pub(crate) narrow: Drawing,
}

impl Figure {
    /// Adds a line below both drawings, which stays with the figure if that is saved.
    pub(crate) fn add_footnote(&mut self, note: &str) {
        for drawing in [&mut self.wide, &mut self.narrow] {
            drawing.body += &text(2.0, drawing.height + 12.0, TextAnchor::Start, "", note);
            drawing.height += 18.0;
        }
    }

    /// Draws a figure at both sizes.
    pub(crate) fn new(
        title: &str,
        legend: Vec<LegendEntry>,
        caption: String,
        draw: impl Fn(&Canvas) -> Drawing,
    ) -> Self {
        Self { title: title.to_owned(), legend, caption, wide: draw(&WIDE), narrow: draw(&NARROW) }
    }

    /// Renders the figure as HTML. Pass a `number` if the text refers to the figure, and the name and contents of
    /// its SVG `file` for a link that saves it.
    pub(crate) fn html(&self, number: Option<usize>, file: Option<&(String, String)>) -> String {
        let link = file.map_or_else(String::new, |(name, contents)| {
            let (name, data) = (escape(name), utf8_percent_encode(contents, NOT_IN_LINKS));
            format!(" <a class=\"screen-only\" download=\"{name}\" href=\"data:image/svg+xml,{data}\">Save as SVG</a>")
        });
        let number = number.map_or_else(String::new, |number| format!("Figure {number}. "));
        let title = escape(&self.title);
        let svg = |canvas: &Canvas, drawing: &Drawing| {
            format!(
                "<svg class=\"{}\" viewBox=\"0 0 {} {}\" role=\"img\" aria-label=\"{title}\">\n{}</svg>\n",
                canvas.wide_or_narrow("wide", "narrow"),
                px(canvas.width),
                px(drawing.height),
                drawing.body
            )
        };
        let legend = match self.legend.is_empty() {
            true => String::new(),
            false => format!(
                "<ul class=\"legend\">{}</ul>\n",
                String::from_iter(self.legend.iter().map(LegendEntry::html))
            ),
        };
        format!(
            "<figure>\n<h3>{number}{title}</h3>\n{legend}{}{}<figcaption>{}{link}</figcaption>\n</figure>\n",
            svg(&WIDE, &self.wide),
            svg(&NARROW, &self.narrow),
            escape(&self.caption)
        )
    }
}

/// The horizontal alignment of text relative to its position.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TextAnchor {
    Start,
    Middle,
    End,
}

/// Returns an SVG text element at the given position.
pub(crate) fn text(x: f64, y: f64, anchor: TextAnchor, class: &str, content: &str) -> String {
    let anchor = match anchor {
        TextAnchor::Start => "",
        TextAnchor::Middle => " text-anchor=\"middle\"",
        TextAnchor::End => " text-anchor=\"end\"",
    };
    let class = if class.is_empty() { String::new() } else { format!(" class=\"{class}\"") };
    format!("<text x=\"{}\" y=\"{}\"{anchor}{class}>{}</text>\n", px(x), px(y), escape(content))
}

/// Returns an SVG line element.
pub(crate) fn line(class: &str, from: (f64, f64), to: (f64, f64)) -> String {
    let (x1, y1, x2, y2) = (px(from.0), px(from.1), px(to.0), px(to.1));
    format!("<line class=\"{class}\" x1=\"{x1}\" y1=\"{y1}\" x2=\"{x2}\" y2=\"{y2}\"/>\n")
}

/// Returns an SVG rectangle, or an empty string if it has no area.
pub(crate) fn rectangle(class: &str, x: f64, y: f64, width: f64, height: f64) -> String {
    if width <= 0.0 || height <= 0.0 {
        return String::new();
    }
    let (x, y, width, height) = (px(x), px(y), px(width), px(height));
    format!("<rect class=\"{class}\" x=\"{x}\" y=\"{y}\" width=\"{width}\" height=\"{height}\"/>\n")
}

/// Returns a rectangle as SVG path data. One path with many rectangles is much shorter than separate
/// elements.
pub(crate) fn rectangle_path(x: f64, y: f64, width: f64, height: f64) -> String {
    if width <= 0.0 || height <= 0.0 {
        return String::new();
    }
    format!("M{} {}h{}v{}h-{}z", px(x), px(y), px(width), px(height), px(width))
}

/// A horizontal axis below a drawing, with grid lines up to `top`.
pub(crate) fn axis_below(
    axis: &Axis,
    ticks: usize,
    format_tick: fn(f64) -> String,
    top: f64,
    bottom: f64,
    name: &str,
) -> String {
    let mut body = String::new();
    for tick in axis.ticks(ticks) {
        let x = axis.position_px(tick);
        body.push_str(&line("grid", (x, top), (x, bottom)));
        body.push_str(&text(x, bottom + 17.0, TextAnchor::Middle, "", &format_tick(tick)));
    }
    let (from, to) = axis.ends_px();
    body.push_str(&line("axis", (from, bottom), (to, bottom)));
    body.push_str(&text((from + to) / 2.0, bottom + 37.0, TextAnchor::Middle, "name", name));
    body
}
