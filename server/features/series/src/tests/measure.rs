use super::leader::*;
#[test]
#[ignore]
fn measure() {
    let text = std::fs::read_to_string(std::env::var("F").unwrap()).unwrap();
    let mut leader = Leader::new();
    let lines: Vec<_> = text.lines().collect();
    for part in lines.chunks(5000) {
        leader
            .append(
                part.iter()
                    .map(|l| {
                        let f: Vec<_> = l.split('\t').collect();
                        series(
                            &[("n", f[0])],
                            [(f[1].parse().unwrap(), f[2].parse().unwrap())],
                        )
                    })
                    .collect(),
            )
            .unwrap();
        leader.wait(0);
    }
    leader.wait(20);
    let s = leader.sizes();
    let state = leader.rig.read();
    let mut c = state.cursor("$series.1.blocks").unwrap().unwrap();
    let (mut at, mut n, mut b) = (c.first().unwrap(), 0, 0);
    while at {
        n += 1;
        b += c.value().len();
        at = c.next().unwrap();
    }
    println!(
        "{s:?} blocks {n} payload {b} per sample {}",
        s.block_bytes as f64 / s.folded_samples as f64
    );
}
