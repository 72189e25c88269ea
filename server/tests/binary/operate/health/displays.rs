//! Reads the health from each display.

use std::process::Output;

use serde_json::Value;

use super::{DATABASES, Trouble};
use crate::common::run;
use crate::operate::get;

/// In the order of their numbers in the metrics.
const LEVELS: [&str; 4] = ["healthy", "unknown", "degraded", "failing"];

/// An operator who asks the first node.
pub struct Observer {
    pub address: String,
    pub dropped_id: String,
}

impl Observer {
    pub fn run(&self, arguments: &[&str]) -> Output {
        run(&[arguments, &["--endpoints", &self.address]].concat())
    }

    pub fn text(&self, arguments: &[&str]) -> String {
        // A long line is folded.
        let printed = String::from_utf8(self.run(arguments).stdout).unwrap();
        printed.replace("\n  ", " ")
    }

    fn json(&self, arguments: &[&str]) -> Value {
        let printed = self.run(&[arguments, &["--json"]].concat()).stdout;
        serde_json::from_slice(&printed).unwrap_or_default()
    }
}

/// Whether a display shows the trouble now.
pub type Agrees = fn(&Observer, &Trouble) -> bool;

pub const DISPLAYS: [(&str, Agrees); 9] = [
    ("status", |observer, trouble| {
        lines_agree(&observer.text(&["status"]), trouble)
    }),
    ("status --json", |observer, trouble| {
        let status = observer.json(&["status"]);
        json_agrees(&status, trouble) && status["quorum"]["tolerates"] == trouble.tolerates
    }),
    ("top", |observer, trouble| {
        let printed = observer.text(&["top"]);
        lines_agree(&printed, trouble) && levels_in_table(&printed) == trouble.levels
    }),
    ("top --json", |observer, trouble| {
        json_agrees(&observer.json(&["top"]), trouble)
    }),
    ("replica status", |observer, trouble| {
        lines_agree(&observer.text(&["replica", "status"]), trouble)
    }),
    ("database list", list_agrees),
    ("cluster wait", |observer, trouble| {
        let waited = observer.run(&["cluster", "wait", "--all-databases", "--for=1"]);
        waited.status.success() == trouble.is_complete
    }),
    ("/readyz", |observer, trouble| {
        let (status, _) = get(&observer.address, "/readyz");
        (status == 200) == (trouble.tolerates >= 0)
    }),
    ("/metrics", metrics_agree),
];

fn json_agrees(document: &Value, trouble: &Trouble) -> bool {
    let health = &document["health"];
    let Some(all) = health["databases"].as_array() else {
        return false;
    };
    let levels = DATABASES.map(|name| {
        let one = all.iter().find(|one| one["name"] == name);
        one.and_then(|one| one["level"].as_str())
    });
    levels == trouble.levels.map(Some) && health["tolerates"] == trouble.tolerates
}

/// The text names only the databases that are not healthy.
fn lines_agree(printed: &str, trouble: &Trouble) -> bool {
    let levels = DATABASES.map(|name| {
        let title = name.replace("dropped", "dropped (dropped)");
        let is_named = |level: &&str| printed.contains(&format!("database {title} is {level}:"));
        LEVELS.into_iter().find(is_named).unwrap_or("healthy")
    });
    printed.contains("of 4 databases") && levels == trouble.levels
}

fn levels_in_table(printed: &str) -> [&str; 4] {
    DATABASES.map(|name| {
        let mut rows = printed.lines().map(str::split_whitespace);
        let row = rows.find_map(|mut cells| (cells.next() == Some(name)).then_some(cells));
        let level = row.and_then(|mut cells| cells.find(|cell| LEVELS.contains(cell)));
        level.unwrap_or_default()
    })
}

/// The list leaves out `default`, and needs its quorum.
fn list_agrees(observer: &Observer, trouble: &Trouble) -> bool {
    if trouble.tolerates < 0 {
        let listed = observer.run(&["database", "list", "--timeout=1"]);
        return !listed.status.success();
    }
    let printed = observer.text(&["database", "list"]);
    levels_in_table(&printed)[1..] == trouble.levels[1..]
}

fn metrics_agree(observer: &Observer, trouble: &Trouble) -> bool {
    let (_, page) = get(&observer.address, "/metrics");
    let number_of = |level| LEVELS.iter().position(|one| *one == level).unwrap();
    let worst = trouble.levels.map(number_of).into_iter().max().unwrap();
    let mut expected = vec![format!("\ncalamus_health {worst}\n")];
    for (name, level) in DATABASES.into_iter().zip(trouble.levels) {
        let label = name.replace("dropped", &observer.dropped_id);
        let database = format!("database=\"{label}\"");
        let number = number_of(level);
        expected.push(format!(
            "\ncalamus_database_health{{{database}}} {number}\n"
        ));
        if level != "healthy" {
            let kind = trouble.kind;
            expected.push(format!(
                "\ncalamus_database_finding{{{database},kind=\"{kind}\""
            ));
        }
    }
    expected.iter().all(|line| page.contains(line))
}
