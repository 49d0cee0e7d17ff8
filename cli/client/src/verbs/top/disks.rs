//! `copepod top disks`: how full the disks of the machines are, and what uses them.

use copepod_problems::{MachineDisk, MachineDisks};

use crate::{cluster::disk_usage::size_cell, output};

const COLUMNS: [&str; 7] = ["MACHINE", "PATH", "SIZE", "FREE", "USED%", "GROWTH/DAY", "FULL-IN"];

/// Returns a table of all disks, and below it a list for each disk.
pub fn render(machines: &[MachineDisks]) -> String {
    let mut rows = vec![COLUMNS.map(str::to_owned).to_vec()];
    let mut lists = String::new();

    for MachineDisks { machine, disks } in machines {
        if disks.is_empty() {
            rows.push([machine.to_string()].into_iter().chain(["?"; 6].map(str::to_owned)).collect());
        }
        for disk in disks {
            rows.push([machine.to_string()].into_iter().chain(cells(disk)).collect());
            lists += &output::plain(&format!("\n{machine}, {}:\n", disk.path));
            lists += &consumers(disk);
        }
    }

    output::table(&rows) + &lists
}

/// Returns the cells of `top nodes` for the fullest disk of a node.
pub fn node_cells(machines: &[MachineDisks], node: &str) -> [String; 2] {
    let machine = machines.iter().find(|it| it.machine.kind == "Node" && it.machine.name == node);

    match machine.and_then(|machine| machine.disks.iter().max_by_key(|disk| disk.used_percent())) {
        Some(disk) => [size_cell(disk.used_bytes()), format!("{}%", disk.used_percent())],
        None => ["?"; 2].map(str::to_owned),
    }
}

fn cells(disk: &MachineDisk) -> [String; 6] {
    let without_time = if disk.growth_bytes_per_day.is_some() { "-" } else { "?" };

    [
        disk.path.clone(),
        size_cell(disk.capacity_bytes),
        size_cell(disk.available_bytes),
        format!("{}%", disk.used_percent()),
        size_or_unknown(disk.growth_bytes_per_day),
        disk.time_until_full().unwrap_or_else(|| without_time.to_owned()),
    ]
}

fn consumers(disk: &MachineDisk) -> String {
    let rows: Vec<[String; 2]> =
        disk.consumers.iter().map(|consumer| [size_or_unknown(consumer.bytes), consumer.to_string()]).collect();

    output::table(&rows).lines().map(|line| format!("  {line}\n")).collect()
}

fn size_or_unknown(bytes: Option<u64>) -> String {
    bytes.map_or_else(|| "?".to_owned(), size_cell)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_is_unknown_is_never_shown_as_zero() {
        let consumers = json!([
            {"kind": "Volume", "namespace": "shop", "name": "orders", "bytes": 3_u64 << 29},
            {"kind": "Images"},
            {"kind": "OfALaterVersion"},
        ]);
        let disk = json!({
            "path": "/var", "capacityBytes": 20_u64 << 30, "availableBytes": 5_u64 << 30,
            "growthBytesPerDay": 1 << 30, "secondsUntilFull": 400_000, "consumers": consumers,
        });
        let machines = json!([
            {"machine": {"kind": "Node", "name": "n1"}, "disks": [disk]},
            {"machine": {"kind": "Node", "name": "n2"}, "disks": []},
        ]);
        let machines: Vec<MachineDisks> = serde_json::from_value(machines).unwrap();

        let expected = "\
MACHINE   PATH   SIZE     FREE    USED%   GROWTH/DAY   FULL-IN
node/n1   /var   20.0Gi   5.0Gi   75%     1.0Gi        4 days
node/n2   ?      ?        ?       ?       ?            ?

node/n1, /var:
  1.5Gi   PVC orders in shop
  ?       images
  ?       other files
";
        assert_eq!(render(&machines), expected);
        assert_eq!(node_cells(&machines, "n1"), ["15.0Gi", "75%"]);
        assert_eq!(node_cells(&machines, "n2"), ["?", "?"]);
    }
}
