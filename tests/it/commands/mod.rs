//! Tests the command line.

mod admin_addresses;
mod bulk;
mod client_commands;
mod demo;
mod example_command;
mod frozen_servers;
mod init_and_test_mode;
mod replay;
mod tail;
mod top;
mod usage_errors;
