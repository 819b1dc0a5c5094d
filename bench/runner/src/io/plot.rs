//! The plot of a run, as SVG: for each job, the time of each volume as a ratio to the first.

use anyhow::Result;
use plotters::coord::Shift;
use plotters::prelude::*;

use super::report::Table;
use crate::plot::failed;

/// The size of the panel of one job. Two are side by side.
const PANEL: (u32, u32) = (560, 190);

pub(super) fn tables(tables: &[Table]) -> Result<String> {
    let mut svg = String::new();
    {
        let lines = tables.len().div_ceil(2);
        let size = (2 * PANEL.0, u32::try_from(lines)? * PANEL.1);
        let root = SVGBackend::with_string(&mut svg, size).into_drawing_area();
        root.fill(&WHITE).map_err(failed)?;
        for (area, table) in root.split_evenly((lines, 2)).iter().zip(tables) {
            draw(area, table)?;
        }
        root.present().map_err(failed)?;
    }
    Ok(svg)
}

fn draw(area: &DrawingArea<SVGBackend<'_>, Shift>, table: &Table) -> Result<()> {
    let from_bottom: Vec<_> = table.rows.iter().rev().collect();
    let longest = from_bottom.iter().map(|row| row.ratio).fold(1.0, f64::max);
    let mut chart = ChartBuilder::on(area)
        .caption(
            format!("{} (time; shorter is better)", table.job),
            ("sans-serif", 16),
        )
        .margin(10)
        .y_label_area_size(190)
        .build_cartesian_2d(
            0.0..longest * 2.0,
            (0..from_bottom.len() - 1).into_segmented(),
        )
        .map_err(failed)?;
    let label = |place: &SegmentValue<usize>| match place {
        SegmentValue::CenterOf(index) => from_bottom
            .get(*index)
            .map(|row| row.volume.clone())
            .unwrap_or_default(),
        _ => String::new(),
    };
    chart
        .configure_mesh()
        .disable_mesh()
        .y_label_formatter(&label)
        .draw()
        .map_err(failed)?;
    for (index, row) in from_bottom.iter().enumerate() {
        let colour = match row.volume.starts_with("zvolt") {
            true => RGBColor(110, 175, 230),
            false => RGBColor(200, 200, 200),
        };
        let bar = Histogram::horizontal(&chart)
            .style(colour.filled())
            .margin(3)
            .data([(index, row.ratio)]);
        chart.draw_series(bar).map_err(failed)?;
        let text = format!(
            "{:.2} (p50 {:.1} ms, p99 {:.1} ms)",
            row.ratio, row.p50_ms, row.p99_ms
        );
        let beside = EmptyElement::at((row.ratio, SegmentValue::CenterOf(index)))
            + Text::new(text, (5, -4), ("sans-serif", 12));
        chart.draw_series([beside]).map_err(failed)?;
    }
    Ok(())
}
