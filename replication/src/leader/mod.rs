pub mod execute;
pub mod merger;
pub mod sessions;
