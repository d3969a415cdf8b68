//! Tests of dividing a pack's executors into shapes, and of the order in which shapes claim.

use proptest::prelude::*;

use super::*;

const PROFILES: [Profile; 2] = [Profile::Reserved, Profile::DefaultHeavy];

fn layout(profile: Profile, executors: u32) -> [u32; Shape::COUNT] {
    let layout = Layout::new(profile, executors, QueueClasses::ALL);
    Shape::ALL.map(|shape| layout.count(shape))
}

/// `reserved` dedicates a quarter of the executors to interactive and default work and a quarter to bulk work, and
/// shares the other half. `default-heavy` has the same first quarter, a quarter that serves all classes but prefers
/// bulk, and a half without a preference.
#[test]
fn profiles_reserve_quarters() {
    // latency, bulk, bulk first, shared
    assert_eq!(layout(Profile::DefaultHeavy, 16), [4, 0, 4, 8]);
    assert_eq!(layout(Profile::Reserved, 16), [4, 4, 0, 8]);
    assert_eq!(layout(Profile::DefaultHeavy, 64), [16, 0, 16, 32]);
    assert_eq!(layout(Profile::Reserved, 64), [16, 16, 0, 32]);
    assert_eq!(layout(Profile::DefaultHeavy, 7), [1, 0, 1, 5]);
    for profile in PROFILES {
        assert_eq!(layout(profile, 1), [0, 0, 0, 1], "{profile:?}");
    }
    assert_eq!(layout(Profile::DefaultHeavy, 2), [1, 0, 1, 0]);
    assert_eq!(layout(Profile::Reserved, 2), [1, 0, 0, 1]);
    assert_eq!(layout(Profile::DefaultHeavy, 3), [1, 0, 1, 1]);
    assert_eq!(layout(Profile::Reserved, 3), [1, 1, 0, 1]);
}

/// Executors reserved for an unused class would always be idle.
#[test]
fn unmixed_pack_shares_all_executors() {
    for classes in [QueueClasses::NONE, LATENCY_CLASSES, BULK_CLASSES, QueueClasses::from_slice(&[QueueClass::Default])]
    {
        for profile in PROFILES {
            assert_eq!(Layout::new(profile, 16, classes), Layout::all_shared(16), "{profile:?} {classes:?}");
        }
    }
    let mixed = QueueClasses::from_slice(&[QueueClass::Bulk, QueueClass::Interactive]);
    assert_ne!(Layout::new(Profile::Reserved, 16, mixed), Layout::all_shared(16));
}

#[test]
fn rotation_skips_shapes_that_cannot_claim() {
    let mut rotation = Rotation::default();
    let mut served = Vec::new();
    for _ in 0..6 {
        let shape = rotation.next_shape(|shape| shape != Shape::BulkFirst).unwrap();
        rotation.advance_past(shape);
        served.push(shape);
    }
    let round = [Shape::Latency, Shape::Bulk, Shape::Shared];
    assert_eq!(served, [round, round].concat());
    assert_eq!(rotation.next_shape(|_| false), None);
}

/// Discrete-time model of a pack's queue and executors. A row is a class and an arrival time.
struct Model {
    layout: Layout,
    rotation: Rotation,
    budget: u32,
    now: u64,
    waiting: Vec<(QueueClass, u64)>,
    /// Shape and finish time of each busy executor.
    busy: Vec<(Shape, u64)>,
    served: Vec<(QueueClass, u64)>,
}

impl Model {
    fn new(profile: Profile, executors: u32, budget: u32) -> Self {
        let layout = Layout::new(profile, executors, QueueClasses::ALL);
        let rotation = Rotation::default();
        Self { layout, rotation, budget, now: 0, waiting: Vec::new(), busy: Vec::new(), served: Vec::new() }
    }

    fn enqueue(&mut self, class: QueueClass, rows: usize) {
        self.waiting.extend(std::iter::repeat_n((class, self.now), rows));
    }

    fn free(&self, shape: Shape) -> usize {
        let busy = self.busy.iter().filter(|(other, _)| *other == shape).count();
        self.layout.count(shape) as usize - busy
    }

    /// Returns the index of the row that `shape` would claim next.
    fn candidate(&self, shape: Shape) -> Option<usize> {
        let visible = self.waiting.iter().enumerate().filter(|(_, (class, _))| shape.classes().contains(*class));
        visible.min_by_key(|(index, (class, _))| (!shape.preference().contains(*class), *index)).map(|(index, _)| index)
    }

    /// Claims shape by shape, like the scheduler, until the budget or the eligible work runs out.
    fn claim(&mut self, duration: u64) {
        let can_claim = |model: &Self, shape| model.free(shape) > 0 && model.candidate(shape).is_some();
        while let Some(shape) = self.rotation.next_shape(|shape| can_claim(self, shape)) {
            let available = self.budget as usize - self.busy.len();
            if available == 0 {
                return;
            }
            self.rotation.advance_past(shape);
            for _ in 0..self.free(shape).min(available) {
                let Some(index) = self.candidate(shape) else { break };
                let row = self.waiting.remove(index);
                self.served.push(row);
                self.busy.push((shape, self.now + duration));
            }
        }
    }

    fn step(&mut self, duration: u64) {
        self.now += 1;
        let now = self.now;
        self.busy.retain(|(_, until)| *until > now);
        self.claim(duration);
    }

    fn served(&self, class: QueueClass) -> usize {
        self.served.iter().filter(|(served, _)| *served == class).count()
    }
}

fn classes() -> impl Strategy<Value = QueueClass> {
    prop::sample::select(QueueClass::ALL.to_vec())
}

proptest! {
    // Few cases, because each claim scans all waiting rows.
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// No executor is idle while it has eligible work: a shared executor takes other classes if its preferred tier
    /// cannot fill it.
    #[test]
    fn executors_are_work_conserving(
        profile in prop::sample::select(PROFILES.to_vec()),
        executors in 1_u32..40,
        steps in prop::collection::vec((classes(), 0_usize..12, 1_u64..6), 1..60),
    ) {
        let mut model = Model::new(profile, executors, executors);
        for (class, rows, duration) in steps {
            model.enqueue(class, rows);
            model.step(duration);
            for shape in Shape::ALL {
                prop_assert!(model.free(shape) == 0 || model.candidate(shape).is_none(), "{shape:?} is idle");
            }
        }
    }

    #[test]
    fn bulk_and_interactive_do_not_starve_each_other(
        profile in prop::sample::select(PROFILES.to_vec()),
        executors in 2_u32..20,
        budget in 1_u32..20,
        duration in 1_u64..5,
    ) {
        const STEPS: usize = 48;
        let mut model = Model::new(profile, executors, budget);
        let flood = executors as usize;
        model.enqueue(QueueClass::Bulk, flood * STEPS);
        for _ in 0..STEPS {
            model.enqueue(QueueClass::Interactive, flood);
            model.step(duration);
        }
        // Each class gets a minimum share regardless of the other's backlog.
        let rounds = STEPS / usize::try_from(duration).unwrap();
        let share = rounds / (2 * Shape::COUNT);
        for class in [QueueClass::Interactive, QueueClass::Bulk] {
            prop_assert!(model.served(class) >= share, "{class:?}: {} of {share}", model.served(class));
        }
    }

    /// A single executor processes rows in arrival order.
    #[test]
    fn single_executor_is_fifo(arrivals in prop::collection::vec(classes(), 1..40)) {
        let mut model = Model::new(Profile::Reserved, 1, 1);
        for class in &arrivals {
            model.enqueue(*class, 1);
        }
        for _ in &arrivals {
            model.step(1);
        }
        let served: Vec<QueueClass> = model.served.iter().map(|(class, _)| *class).collect();
        prop_assert_eq!(served, arrivals);
    }
}
