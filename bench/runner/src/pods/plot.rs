//! The plots of the waits, as SVG: a bar up to the median, a line at p90, and a dot for each pod.

use anyhow::Result;
use plotters::coord::Shift;
use plotters::coord::ranged1d::SegmentedCoord;
use plotters::coord::types::{RangedCoordf64, RangedCoordi32};
use plotters::prelude::*;

use super::Series;
use super::report::meaning;
use crate::plot::failed;

const WIDTH: u32 = 900;
/// The height of one figure with its variants.
const PANEL: u32 = 150;
const PLOTTED: [&str; 4] = ["start", "move", "claim", "failover"];
/// From the bottom up: variant, label and colour.
const VARIANTS: [(&str, &str, RGBColor); 2] = [
    ("attacher", "attacher", RGBColor(200, 200, 200)),
    ("direct", "direct attach", RGBColor(110, 175, 230)),
];

/// Seconds from left to right, and a row for each variant.
type Chart<'a, 'b> =
    ChartContext<'a, SVGBackend<'b>, Cartesian2d<RangedCoordf64, SegmentedCoord<RangedCoordi32>>>;

/// A panel for each wait that was measured. `None` if there is none.
pub(super) fn waits(all: &[Series]) -> Result<Option<String>> {
    let is_measured = |figure: &&str| all.iter().any(|series| series.figure == *figure);
    let figures: Vec<&str> = PLOTTED.into_iter().filter(is_measured).collect();
    if figures.is_empty() {
        return Ok(None);
    }
    let mut svg = String::new();
    {
        let size = (WIDTH, PANEL * u32::try_from(figures.len())?);
        let root = SVGBackend::with_string(&mut svg, size).into_drawing_area();
        root.fill(&WHITE).map_err(failed)?;
        for (area, figure) in root.split_evenly((figures.len(), 1)).iter().zip(figures) {
            draw(area, figure, all)?;
        }
        root.present().map_err(failed)?;
    }
    Ok(Some(svg))
}

fn draw(area: &DrawingArea<SVGBackend<'_>, Shift>, figure: &str, all: &[Series]) -> Result<()> {
    let own = all.iter().filter(|series| series.figure == figure);
    let longest = own.map(|series| series.percentile(100)).fold(1.0, f64::max);
    let mut chart = ChartBuilder::on(area)
        .caption(meaning(figure), ("sans-serif", 16))
        .margin(10)
        .x_label_area_size(32)
        .y_label_area_size(95)
        .build_cartesian_2d(0.0..longest * 1.03, (0..1).into_segmented())
        .map_err(failed)?;
    let label = |row: &SegmentValue<i32>| match row {
        SegmentValue::CenterOf(0) => VARIANTS[0].1.to_owned(),
        SegmentValue::CenterOf(1) => VARIANTS[1].1.to_owned(),
        _ => String::new(),
    };
    chart
        .configure_mesh()
        .disable_y_mesh()
        .light_line_style(TRANSPARENT)
        .y_label_formatter(&label)
        .x_desc("seconds (bar: median, line: p90, dots: pods)")
        .draw()
        .map_err(failed)?;
    draw_rows(&mut chart, figure, all)
}

/// The README's picture: only the start of a pod, with labels for a reader who does not know the benchmark. `None` unless both
/// variants were measured.
pub(super) fn start(all: &[Series]) -> Result<Option<String>> {
    let find = |variant| all.iter().find(|series| series.is("start", variant));
    let (Some(attacher), Some(direct)) = (find("attacher"), find("direct")) else {
        return Ok(None);
    };
    let label = |row: &SegmentValue<i32>| {
        let (name, series) = match row {
            SegmentValue::CenterOf(0) => ("Kubernetes' attach", attacher),
            SegmentValue::CenterOf(1) => ("direct attach", direct),
            _ => return String::new(),
        };
        format!("zvolt with {name}: {:.1} s", series.percentile(50))
    };
    let longest = attacher.percentile(100).max(direct.percentile(100));
    let mut svg = String::new();
    {
        let root = SVGBackend::with_string(&mut svg, (WIDTH, 220)).into_drawing_area();
        root.fill(&WHITE).map_err(failed)?;
        let title = "How long a pod waits for its volume (shorter is better)";
        let mut chart = ChartBuilder::on(&root)
            .caption(title, ("sans-serif", 22))
            .margin(10)
            .x_label_area_size(50)
            .y_label_area_size(280)
            .build_cartesian_2d(0.0..longest * 1.03, (0..1).into_segmented())
            .map_err(failed)?;
        chart
            .configure_mesh()
            .disable_y_mesh()
            .light_line_style(TRANSPARENT)
            .label_style(("sans-serif", 17))
            .x_label_formatter(&|seconds| format!("{seconds:.1} s"))
            .y_label_formatter(&label)
            .x_desc("From arrival at kubelet to mounted. Bar: median. Line: p90. Dots: pods.")
            .draw()
            .map_err(failed)?;
        draw_rows(&mut chart, "start", all)?;
        root.present().map_err(failed)?;
    }
    Ok(Some(svg))
}

fn draw_rows(chart: &mut Chart<'_, '_>, figure: &str, all: &[Series]) -> Result<()> {
    let edges = [
        SegmentValue::Exact(0),
        SegmentValue::Exact(1),
        SegmentValue::Last,
    ];
    for (row, (variant, _, colour)) in VARIANTS.into_iter().enumerate() {
        let Some(series) = all.iter().find(|series| series.is(figure, variant)) else {
            continue;
        };
        let across = |from, to| [(from, edges[row].clone()), (to, edges[row + 1].clone())];
        let mut bar = Rectangle::new(across(0.0, series.percentile(50)), colour.filled());
        bar.set_margin(6, 6, 0, 0);
        chart.draw_series([bar]).map_err(failed)?;
        let p90 = series.percentile(90);
        let line = PathElement::new(across(p90, p90), BLACK);
        chart.draw_series([line]).map_err(failed)?;
        let middle = SegmentValue::CenterOf(i32::try_from(row)?);
        let dot = |value: &f64| Circle::new((*value, middle.clone()), 3, BLACK.mix(0.5).filled());
        let dots = series.values.iter().map(dot);
        chart.draw_series(dots).map_err(failed)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::series::series;
    use super::*;

    #[test]
    fn the_plot_has_a_dot_for_each_pod() {
        let all = [
            series("start", "direct", &[0.9, 1.1]),
            series("start", "attacher", &[2.0, 5.0, 9.0]),
            series("memory", "direct", &[30.0]),
        ];
        let svg = waits(&all).unwrap().unwrap();
        assert_eq!(svg.matches("<circle").count(), 5);
        assert!(svg.contains("direct attach"));
        assert_eq!(waits(&all[2..]).unwrap(), None);
    }

    #[test]
    fn the_picture_of_the_start_names_both_medians() {
        let all = [
            series("start", "direct", &[0.9, 1.1]),
            series("start", "attacher", &[2.0, 5.0, 9.0]),
            series("move", "direct", &[3.0]),
        ];
        let svg = start(&all).unwrap().unwrap();
        assert_eq!(svg.matches("<circle").count(), 5);
        assert!(svg.contains("direct attach: 1.0 s") && svg.contains("attach: 5.0 s"));
        assert_eq!(start(&all[1..]).unwrap(), None);
    }
}
