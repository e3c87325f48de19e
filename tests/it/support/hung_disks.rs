//! Simulates a hung disk by preloading a small C library into each node.

use std::process::Command;

use tollkeeper_testkit::{Fleet, run};

/// Call it before the nodes start, and after `Fleet::fake_clocks`.
pub(crate) fn prepare(fleet: &mut Fleet) {
    let source = fleet.directory.write("disk.c", include_str!("../../fixtures/hung-disk.c"));
    let library = format!("{source}.so");
    run(Command::new("cc").args(["-shared", "-fPIC", "-o", &library, &source])).assert_success();

    for node in 0..fleet.node_addresses.len() {
        let switch = disk_switch(fleet, node);
        let environment = &mut fleet.environment[node];
        environment.push(("HUNG_DISK".to_owned(), switch));
        match environment.iter_mut().find(|(name, _)| name == "LD_PRELOAD") {
            Some((_, libraries)) => *libraries = format!("{libraries}:{library}"),
            None => environment.push(("LD_PRELOAD".to_owned(), library.clone())),
        }
    }
}

pub(crate) fn hang(fleet: &Fleet, node: usize) {
    std::fs::write(disk_switch(fleet, node), "").unwrap();
}

pub(crate) fn free(fleet: &Fleet, node: usize) {
    std::fs::remove_file(disk_switch(fleet, node)).unwrap();
}

/// The disk of a node hangs while this file exists.
fn disk_switch(fleet: &Fleet, node: usize) -> String {
    format!("{}.hangs", fleet.data_directory(node))
}
