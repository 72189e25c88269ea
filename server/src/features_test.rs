//! What must hold for all features together.

use calamus_host::config::flags::{self, Variables};
use calamus_host::feature::calls_of;
use clap::CommandFactory;
use prost::Message;
use prost_types::FileDescriptorSet;

#[test]
fn the_table_has_exactly_the_calls_of_the_descriptors() {
    let sets = [
        calamus_proto::FILE_DESCRIPTOR_SET,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
        calamus_proto::etcd::FILE_DESCRIPTOR_SET,
    ];
    let table = calls_of(&crate::FEATURES.create());
    let mut count = 0;
    for file in sets
        .into_iter()
        .flat_map(|set| FileDescriptorSet::decode(set).unwrap().file)
    {
        for (service, method) in file
            .service
            .iter()
            .flat_map(|one| one.method.iter().map(move |m| (one, m)))
        {
            let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
            let call = table
                .find(&path)
                .unwrap_or_else(|| panic!("{path} needs a line in the `CALLS` of its feature"));
            // A call that waits for a lock lasts like a stream.
            let waits = ["Lock", "Campaign"].contains(&method.name());
            assert_eq!(call.is_stream, method.server_streaming() || waits, "{path}");
            count += 1;
        }
    }
    assert_eq!(count, table.iter().count());
}

#[test]
fn no_two_features_have_the_same_command_or_flag() {
    crate::cli::Cli::command().debug_assert();
}

#[test]
fn the_flag_of_a_feature_can_stand_in_the_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "etcd_txn_ops = 7").unwrap();
    let arguments = ["--config".into(), file.path().into()];
    let declared = crate::FEATURES.serve_flags();
    let config = flags::resolve(&declared, &arguments, Variables::Ignore).unwrap();
    let setting = config
        .settings
        .iter()
        .find(|one| one.name == "etcd_txn_ops");
    assert_eq!(setting.unwrap().value, "7");
    assert!(flags::resolve(&flags::of_host(), &arguments, Variables::Ignore).is_err());
}
