//! What the commands of all kinds of index share.
