//! Indexes, text, counters and series on real clusters, against SQLite, through killed leaders.

mod counters;
mod format;
mod format_engine;
mod indexes;
mod prometheus;
mod series;
mod series_commands;
mod stored;
mod text;
