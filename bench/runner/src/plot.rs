//! The plots of a report, as SVG.

use anyhow::{Result, anyhow};
use plotters::coord::Shift;
use plotters::prelude::*;
use zvolt_bench::sample::Side;

use super::figures::Distribution;
use super::report::{Report, name_of};

const SIZE: (u32, u32) = (1000, 420);
/// The legend is beside the axes, where it hides no dots.
const LEGEND_WIDTH: i32 = 170;
/// The distance between two lines of the legend.
const LINE: i32 = 20;
/// The name of what belongs to no step.
const REST: &str = "rest";

pub(super) fn failed(error: impl std::fmt::Display) -> anyhow::Error {
    anyhow!("draw a plot: {error}")
}

/// All plots, with their file names. Child processes take so long that they are only in a second plot of each kind.
pub(super) fn all(report: &Report) -> Result<Vec<(String, String)>> {
    let mut plots = Vec::new();
    for (case, what) in [
        ("ext4", "attach"),
        ("xfs", "attach"),
        ("ext4", "detach"),
        ("local", "attach"),
    ] {
        let with_children: Vec<Row<'_>> = report
            .distributions
            .iter()
            .filter(|d| d.case == case && d.what == what)
            .map(|d| (name_of(d.side).to_owned(), d))
            .collect();
        let without: Vec<Row<'_>> = with_children
            .iter()
            .filter(|(_, d)| d.side != Side::Baseline)
            .cloned()
            .collect();
        let title = format!("{case} {what}: medians by step (dots: p90 and p99)");
        if !without.is_empty() {
            plots.push((format!("{case}-{what}.svg"), plot(&title, &without)?));
        }
        if with_children.len() > without.len() {
            let name = format!("{case}-{what}-child-processes.svg");
            plots.push((name, plot(&title, &with_children)?));
        }
    }
    let beside: Vec<Row<'_>> = report
        .distributions
        .iter()
        .filter(|d| d.case.starts_with("beside") && d.what.ends_with("attach"))
        .map(|d| (label_beside(d), d))
        .collect();
    if !beside.is_empty() {
        let title = "attach beside volumes that are staged: medians by step (dots: p90 and p99)";
        plots.push(("staged.svg".into(), plot(title, &beside)?));
    }
    Ok(plots)
}

/// The label of a row, and what it shows.
type Row<'a> = (String, &'a Distribution);

/// The label for a case such as `beside few`.
fn label_beside(distribution: &Distribution) -> String {
    let case = &distribution.case;
    let count = case.strip_prefix("beside ").unwrap_or(case);
    let side = match distribution.what.starts_with("warm") {
        true => "warm",
        false => name_of(distribution.side),
    };
    format!("{count}, {side}")
}

/// Draws a bar for each row, divided into steps. What belongs to no step is grey.
fn plot(title: &str, sides: &[Row<'_>]) -> Result<String> {
    let mut svg = String::new();
    {
        let root = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
        draw(&root, title, sides)?;
        root.present().map_err(failed)?;
    }
    Ok(svg)
}

fn draw(root: &DrawingArea<SVGBackend<'_>, Shift>, title: &str, sides: &[Row<'_>]) -> Result<()> {
    root.fill(&WHITE).map_err(failed)?;
    let (axes, beside) = root.split_horizontally(i32::try_from(SIZE.0)? - LEGEND_WIDTH);
    let ends = sides.iter().map(|(_, d)| d.p99.max(d.p50));
    let widest = ends.fold(1.0, f64::max) * 1.03;
    let rows = i32::try_from(sides.len())?;
    let mut chart = ChartBuilder::on(&axes)
        .caption(title, ("sans-serif", 16))
        .margin(12)
        .x_label_area_size(30)
        .y_label_area_size(110)
        .build_cartesian_2d(0.0..widest, (0..rows - 1).into_segmented())
        .map_err(failed)?;
    let label = |row: &SegmentValue<i32>| match row {
        SegmentValue::CenterOf(row) => usize::try_from(*row)
            .ok()
            .and_then(|row| sides.get(row))
            .map(|(name, _)| name.clone())
            .unwrap_or_default(),
        _ => String::new(),
    };
    chart
        .configure_mesh()
        .disable_y_mesh()
        .light_line_style(TRANSPARENT)
        .x_label_formatter(&|value| format!("{value:.0}"))
        .y_label_formatter(&label)
        .x_desc("milliseconds")
        .draw()
        .map_err(failed)?;
    let mut legend = Vec::new();
    for (row, (_, side)) in (0..rows).zip(sides) {
        let [low, high] = edges(row, rows);
        for piece in pieces(side, &mut legend) {
            let corners = [(piece.from, low.clone()), (piece.to, high.clone())];
            let mut bar = Rectangle::new(corners, piece.colour.filled());
            bar.set_margin(14, 14, 0, 0);
            chart.draw_series([bar]).map_err(failed)?;
        }
        for quantile in [side.p90, side.p99] {
            let middle = SegmentValue::CenterOf(row);
            chart
                .draw_series([Circle::new((quantile, middle), 3, BLACK.filled())])
                .map_err(failed)?;
        }
    }
    for (index, name) in legend.into_iter().enumerate() {
        let y = LINE * (2 + i32::try_from(index)?);
        let colour = colour(index, &name).filled();
        let square = Rectangle::new([(0, y), (12, y + 12)], colour);
        beside.draw(&square).map_err(failed)?;
        let text = Text::new(name, (18, y), ("sans-serif", 12));
        beside.draw(&text).map_err(failed)?;
    }
    Ok(())
}

/// Where a row begins and ends on the vertical axis.
fn edges(row: i32, rows: i32) -> [SegmentValue<i32>; 2] {
    let end = match row + 1 == rows {
        true => SegmentValue::Last,
        false => SegmentValue::Exact(row + 1),
    };
    [SegmentValue::Exact(row), end]
}

/// A part of a bar.
struct Piece {
    from: f64,
    to: f64,
    colour: RGBColor,
}

/// The steps of a bar that are long enough to be seen, and the rest of the median. Adds their names to the legend.
fn pieces(side: &Distribution, legend: &mut Vec<String>) -> Vec<Piece> {
    let visible = side.p50 / 100.0;
    let steps = side.steps.iter().filter(|(_, ms)| *ms >= visible);
    let mut lengths: Vec<(&str, f64)> = steps.map(|(name, ms)| (step_of(name), *ms)).collect();
    let sum: f64 = lengths.iter().map(|(_, ms)| ms).sum();
    if side.p50 > sum {
        lengths.push((REST, side.p50 - sum));
    }
    let mut from = 0.0;
    let mut pieces = Vec::new();
    for (name, ms) in lengths {
        let index = legend.iter().position(|known| known == name);
        let index = index.unwrap_or_else(|| {
            legend.push(name.to_owned());
            legend.len() - 1
        });
        pieces.push(Piece {
            from,
            to: from + ms,
            colour: colour(index, name),
        });
        from += ms;
    }
    pieces
}

/// A step's name without the call that it belongs to.
fn step_of(name: &str) -> &str {
    match name.split_once(' ') {
        Some((call, step)) if call.starts_with(char::is_uppercase) => step,
        _ => name,
    }
}

fn colour(index: usize, name: &str) -> RGBColor {
    if name == REST {
        return RGBColor(200, 200, 200);
    }
    let (red, green, blue) = Palette99::pick(index).to_rgba().rgb();
    RGBColor(red, green, blue)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn side(side: Side, steps: &[(&str, f64)]) -> Distribution {
        Distribution {
            case: "ext4".into(),
            what: "attach".into(),
            side,
            count: 1,
            samples: Vec::new(),
            p50: 100.0,
            p90: 120.0,
            p99: 150.0,
            max: 150.0,
            steps: steps.iter().map(|(n, ms)| ((*n).to_owned(), *ms)).collect(),
        }
    }

    #[test]
    fn a_plot_has_the_name_of_each_side_and_step_once() {
        let driver = side(Side::Driver, &[("NodeStageVolume connect", 60.0)]);
        let floor = side(
            Side::Floor,
            &[("connect", 70.0), ("socket and caller", 9.0)],
        );
        let rows = [&driver, &floor].map(|d| (name_of(d.side).to_owned(), d));
        let svg = plot("a title", &rows).unwrap();
        for word in [
            "a title",
            "driver",
            "floor",
            "connect",
            "socket and caller",
            "rest",
            "milliseconds",
        ] {
            let count = svg.lines().filter(|line| line.trim() == word).count();
            assert_eq!(count, 1, "{word}");
        }
    }
}
