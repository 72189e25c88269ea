//! The fuzz targets of selectors and of imported tables.

use calamus_commands::input::Input;
use calamus_fuzz::Fuzz;
use clap::{Args, Command, FromArgMatches};

use super::rows::{Rows, TableArgs};
use super::time::{self, TimeFormat};
use super::{selector, value};
use crate::time::ALL_TIMES;

#[test]
fn fuzz_selector() {
    let samples = [r#"temp{city="O\u00e9\n\d", 'a b'=`\`,}"#, "temp, city=Oslo"];
    Fuzz::new(samples)
        .words(["=~", "!~", "!=", "__name__"])
        .run_on_text(|text| {
            selector::Selector::parse(text).ok()?;
            let labels = selector::parse_labels(text).ok()?;
            assert_eq!(
                selector::parse_labels(&selector::format(&labels)),
                Ok(labels)
            );
            Some(())
        });
}

/// The parts are a time, a value, and `--time-format`. The first two survive their formatting.
#[test]
fn fuzz_time_and_value() {
    let samples = [
        "2024-01-31T18:00:00.5+01:00<|>\u{2212}1.5e10<|>",
        "2024/01/31 6:00 PM UTC<|>stale<|>",
        "Q1 2024<|>Inf<|>",
        "2024-W05<|>100<|>",
        "1706724000.25<|>NaN<|>s",
        "31.01.2024 18<|>0.1<|>%d.%m.%Y %H",
    ];
    let fuzz = Fuzz::new(samples).words(["ms:", "now-", " ago", "%s", "%j", "%z", "%q"]);
    fuzz.max_bytes(1024).run_on_text(|input| {
        let [moment, number, format] = calamus_fuzz::split_text(input).try_into().ok()?;
        let _ = time::End::parse(moment);
        let format = TimeFormat::named(format).unwrap_or(TimeFormat::UsualOrYear);
        let time_ms = format.parse(moment, None)?;
        assert_eq!(time::parse_argument(&time::format(time_ms)), Ok(time_ms));

        let number = value::parse(number).ok()?;
        let again = value::parse(&value::format(number)).unwrap();
        assert!(again.to_bits() == number.to_bits() || number.is_nan() && again.is_nan());
        Some(())
    });
}

/// The input is a table. A node would accept the labels and times of each batch.
#[test]
fn fuzz_series_import() {
    let command = TableArgs::augment_args(Command::new("import"));
    let flags = ["import", "import --label city --decimal-comma"].map(|line| {
        let given = command.clone().get_matches_from(line.split(' '));
        TableArgs::from_arg_matches(&given).unwrap()
    });
    let samples = [
        "time;city;temp;rain\n2024-01-31;Oslo;1,5;NA\n2024-02-01 18:00;Bern;-2;0\n",
        "series,time,value\n\"temp{city=\"\"Oslo\"\"}\",2024-01-31T18:00:00Z,1.5\n",
    ];
    let file = tempfile::NamedTempFile::new().unwrap();
    let import = |flags: &TableArgs| {
        let mut rows = Rows::open(Input::open(file.path(), "import").ok()?, flags).ok()?;
        for series in rows.next_batch().ok()?.take_series() {
            crate::precheck::check_labels(series.labels.iter()).unwrap();
            assert!(
                series
                    .samples
                    .iter()
                    .all(|(time_ms, _)| ALL_TIMES.contains(time_ms))
            );
        }
        Some(())
    };
    Fuzz::new(samples)
        .mutations(300)
        .max_bytes(8192)
        .run(|text| {
            std::fs::write(file.path(), text).unwrap();
            import(&flags[0]).or(import(&flags[1]))
        });
}
