//! Power cuts, kills and failed calls at every disk operation. See `docs/internals/testing.md`.

mod enumerate;
mod every_image;
mod fail_points;
mod faults;
mod half_pages;
mod images;
mod kills;
mod recovery;
mod replay;
mod steps;
mod tally;
mod workloads;
