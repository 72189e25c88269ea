//! Indexes, text, counters and series on real clusters, against SQLite, through killed leaders.
