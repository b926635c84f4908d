//! Generates values that resemble pods as Kubernetes stores them.
//!
//! Their compression ratio decides benchmark results. After a change, repeat the calibration in
//! `tools/bench/README.md`.

use fastrand::Rng;

use crate::protocol::wire::put_bytes;

const WORDS: &str = "api auth backend batch bucket cache client cluster config database endpoint \
    export gateway health host index ingress limit log metrics mode path policy pool port proxy \
    queue region replica retry secret service session storage timeout token trace worker zone";
const VARIABLES_PER_CONTAINER: usize = 16;
/// The percentage of environment variables whose value is a random token.
const TOKEN_PERCENT: u8 = 30;

/// The sections of a pod that grow with each container.
#[derive(Default)]
struct Sections {
    managed_fields: Vec<String>,
    spec: Vec<u8>,
    status: Vec<u8>,
}

/// Returns a pod with enough containers to fill `size` bytes, truncated to that size.
pub(super) fn generate(size: usize, rng: &mut Rng) -> Vec<u8> {
    let (mut pod, mut managed_bytes) = (Sections::default(), 0);
    while managed_bytes + pod.spec.len() + pod.status.len() < size {
        pod.add_container(rng);
        managed_bytes += pod.managed_fields.last().map_or(0, String::len);
    }
    let uid = [8, 4, 4, 4, 12].map(|digits| hex(digits, rng)).join("-");
    let name = format!("{}-{}", words(2, "-", rng), hex(10, rng));
    let managed =
        format!(r#"{{"f:spec":{{"f:containers":{{{}}}}}}}"#, pod.managed_fields.join(","));
    let manager = message(&[
        (1, &"kube-controller-manager"),
        (2, &"Update"),
        (6, &"FieldsV1"),
        (7, &managed),
    ]);
    let metadata = message(&[(1, &name), (3, &words(1, "", rng)), (5, &uid), (17, &manager)]);
    let object = message(&[(1, &metadata), (2, &pod.spec), (3, &pod.status)]);
    let mut value = b"k8s\0".to_vec();
    value.extend(message(&[(1, &message(&[(1, &"v1"), (2, &"Pod")])), (2, &object)]));
    value.truncate(size);
    value
}

impl Sections {
    fn add_container(&mut self, rng: &mut Rng) {
        let name = words(2, "-", rng);
        let image = format!("registry.example.com/{name}@sha256:{}", hex(64, rng));
        let mut container = message(&[
            (1, &name),
            (2, &image),
            (13, &"/dev/termination-log"),
            (14, &"IfNotPresent"),
        ]);
        let mut managed = format!(r#""k:{{\"name\":\"{name}\"}}":{{".":{{}},"f:env":{{".":{{}}"#);
        for _ in 0..VARIABLES_PER_CONTAINER {
            let variable = words(3, "_", rng).to_uppercase();
            let value =
                if rng.u8(..100) < TOKEN_PERCENT { hex(40, rng) } else { words(2, ".", rng) };
            put_bytes(&mut container, 7, &message(&[(1, &variable), (2, &value)]));
            managed += &format!(
                r#","k:{{\"name\":\"{variable}\"}}":{{".":{{}},"f:name":{{}},"f:value":{{}}}}"#
            );
        }
        self.managed_fields.push(managed + r#"},"f:image":{},"f:imagePullPolicy":{},"f:name":{}}"#);
        put_bytes(&mut self.spec, 2, &container);
        let id = format!("containerd://{}", hex(64, rng));
        put_bytes(&mut self.status, 8, &message(&[(1, &name), (7, &image), (8, &id)]));
    }
}

fn message(fields: &[(u32, &dyn AsRef<[u8]>)]) -> Vec<u8> {
    let mut encoded = Vec::new();
    for (tag, value) in fields {
        put_bytes(&mut encoded, *tag, value.as_ref());
    }
    encoded
}

fn hex(digits: usize, rng: &mut Rng) -> String {
    (0..digits).map(|_| rng.digit(16)).collect()
}

fn words(count: usize, separator: &str, rng: &mut Rng) -> String {
    let all: Vec<_> = WORDS.split(' ').collect();
    (0..count).map(|_| all[rng.usize(..all.len())]).collect::<Vec<_>>().join(separator)
}
