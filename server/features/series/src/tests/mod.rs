//! Tests of the layer and its queries, on a leader without a cluster.

mod leader;
mod model;
mod rules;
mod slips;
mod sqlite;
