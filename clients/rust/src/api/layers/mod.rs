//! Secondary indexes, text indexes, counters and time series.
//!
//! | file | job |
//! | --- | --- |
//! | `calls` | how their reads and changes reach a node |
//! | `build` | the state of an index of either kind, and the wait for it |
//! | `index`, `index_query` | secondary indexes, and their queries |
//! | `text` | text indexes and searches |
//! | `counters` | counters |
//! | `series`, `samples`, `selection` | time series, their data, and what a call selects of it |

mod build;
mod calls;
mod counters;
mod index;
mod index_query;
mod samples;
mod selection;
mod series;
mod text;

pub use self::build::{IndexState, IndexStatus};
pub use self::counters::{Counter, CounterCell, CounterPage, Counters};
pub use self::index::{Index, IndexDefinition, IndexField, IndexInfo};
pub use self::index_query::{IndexPage, IndexQuery, IndexValue};
pub use self::samples::{Appended, Rollup, Series};
pub use self::selection::{Resolution, Selection, SeriesQuery};
pub use self::series::{
    DeletedSamples, Retention, RetentionGrace, RetentionRemoval, SeriesCollection,
    SeriesCollectionInfo, SeriesPage, UnknownLabels,
};
pub use self::text::{TextDefinition, TextIndex, TextIndexInfo, TextMatch, TextMatches, TextQuery};
