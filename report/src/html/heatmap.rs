//! Draws a heatmap of the number of examples per client and class.

use super::axis::{Axis, Scale};
use super::canvas::{Canvas, Drawing, Figure, TextAnchor, rectangle_path, text};
use super::clients::client_axis;
use super::legend::swatch_entry;
use crate::format::with_commas;

/// The number of shades that counts are rounded to. The heatmap then needs one path per shade instead of one
/// element per cell.
const SHADE_COUNT: usize = 12;

/// Draws the heatmap of the data partition, if it is known. The caption includes `remark` in parentheses.
pub(crate) fn partition_figure(counts: &[Vec<u64>], remark: &str) -> Option<Figure> {
    let classes = counts.iter().map(Vec::len).max().unwrap_or(0);
    let count_max = counts.iter().flatten().copied().max().unwrap_or(0);
    if classes == 0 || count_max == 0 {
        return None;
    }
    let swatch = |fraction: f64| {
        let shade = ((fraction * SHADE_COUNT as f64).ceil() as usize).min(SHADE_COUNT);
        format!(
            "<path class=\"frame\" d=\"M1 1h12v12h-12z\"/><path class=\"{}\" d=\"M1 1h12v12h-12z\"/>",
            shade_class(shade)
        )
    };
    let steps =
        [0.0, 0.25, 0.5, 0.75, 1.0].map(|fraction| (fraction, (fraction * count_max as f64).round() as u64));
    let mut legend: Vec<_> = steps
        .iter()
        .map(|(fraction, count)| swatch_entry(&swatch(*fraction), 14, &with_commas(*count)))
        .collect();
    legend.insert(0, swatch_entry("", 0, "examples:"));
    let caption = format!(
        "Each column is a client and each row is a class ({remark}). A stronger color means more examples. Uniform \
         color indicates IID data; a column with a few strong cells is a client that holds only a few classes."
    );
    let draw = |canvas: &Canvas| draw_heatmap(canvas, counts, classes, count_max);
    Some(Figure::new("Examples by client and class", legend, caption, draw))
}

fn shade_class(shade: usize) -> String {
    format!("h{shade}")
}

fn draw_heatmap(canvas: &Canvas, counts: &[Vec<u64>], classes: usize, count_max: u64) -> Drawing {
    let (left, right, top) = (canvas.wide_or_narrow(46.0, 38.0), canvas.width - 16.0, 32.0);
    let height = (200.0 / classes as f64).clamp(4.0, 20.0);
    let bottom = top + height * classes as f64;
    let last = counts.len() as u64 - 1;
    let x = Axis::new(Scale::Linear, 0.0, counts.len() as f64, left, right);
    let width = x.position_px(1.0) - x.position_px(0.0);
    let mut paths = vec![String::new(); SHADE_COUNT + 1];
    for (client, row) in counts.iter().enumerate() {
        for (class, count) in row.iter().enumerate().filter(|(_, count)| **count > 0) {
            let shade = (*count as f64 / count_max as f64 * SHADE_COUNT as f64).ceil() as usize;
            // Cells overlap slightly, so that the background does not show through the seams.
            let at = (x.position_px(client as f64), top + class as f64 * height);
            paths[shade.min(SHADE_COUNT)].push_str(&rectangle_path(at.0, at.1, width + 0.1, height));
        }
    }
    let mut body = text(2.0, top - 10.0, TextAnchor::Start, "name", "class");
    let label_stride = (16.0 / height).ceil() as usize;
    for class in (0..classes).step_by(label_stride.max(1)) {
        let at = top + (class as f64 + 0.5) * height + 4.0;
        body.push_str(&text(left - 6.0, at, TextAnchor::End, "", &class.to_string()));
    }
    for (shade, data) in paths.iter().enumerate().filter(|(_, data)| !data.is_empty()) {
        body.push_str(&format!("<path class=\"{}\" d=\"{data}\"/>\n", shade_class(shade)));
    }
    body.push_str(&format!(
        "<path class=\"frame\" d=\"{}\"/>\n",
        rectangle_path(left, top, right - left, bottom - top)
    ));
    body.push_str(&client_axis(&x, last, canvas, bottom));
    Drawing { height: bottom + 46.0, body }
}
