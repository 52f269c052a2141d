//! Refusals about nodes and their dispatches.

use super::refusals;

refusals! {
    501 NodeNotRegistered Precondition:
        "node {0} has not registered",
        "send Register first, as `palyra node run` does";
    502 BadRegistration Invalid:
        "the registration of node {0} is refused: {1}",
        "correct the node's configuration, then run `palyra node restart` there";
    503 BadAttach Invalid:
        "the session of node {0} is refused: {1}",
        "restart the agent with a current version";
    504 NodeGone Precondition:
        "node {0} is gone since {1@}: it was offline for longer than it may be",
        "run `palyra node start` on the machine; `palyra node describe {0}` shows when it was last seen",
        displayed "node {0} has been marked as gone since {1@}: it was offline for too long";
    601 NodeUnknown NotFound:
        "there is no node {0}",
        "run `palyra node ls`";
    602 NoSuchCapability NotFound:
        "node {0} has no capability {1}",
        "run `palyra node describe {0}`";
    603 PayloadTooLarge Invalid:
        "{0} bytes are over the limit of {1}",
        "send less data, or a reference to it";
    604 QueueFull Exhausted:
        "node {0} has {1} dispatches that have not ended",
        "wait until some finish, or cancel them: `palyra job ls`",
        displayed "node {0} has reached its limit of {1} unfinished jobs";
    605 NoSuchDispatch NotFound:
        "there is no dispatch {0}",
        "run `palyra job ls`",
        displayed "there is no job {0}";
    606 ResultDuplicate Conflict:
        "dispatch {0} has its outcome already: {1}",
        "discard the result",
        displayed "job {0} already has a result: {1}";
    607 ResultLate Expired:
        "the result of dispatch {0} came after its end: {1}",
        "discard the result",
        displayed "the result arrived after job {0} had finished: {1}";
    608 DispatchForeign Denied:
        "dispatch {0} belongs to another node",
        "report results only for this node's jobs",
        displayed "job {0} belongs to another node";
    609 EpochStale Conflict:
        "dispatch {0} is bound to session {1}, not {2}",
        "attach again and list the job as held",
        displayed "job {0} is bound to session {1}, not {2}";
    610 DispatchEnded Conflict:
        "dispatch {0} has ended: {1}",
        "run `palyra job get {0}`",
        displayed "job {0} has already finished: {1}";
    611 DispatchExists Conflict:
        "a dispatch {0} exists already",
        "use a new id",
        displayed "job {0} already exists";
    612 BadDeadline Invalid:
        "a deadline of {0} ms is over the limit of {1}",
        "ask for at most 24 h",
        displayed "a deadline of {0~} is over the limit of {1~}",
        "choose a shorter `--timeout` or `--deadline`";
    613 ClusterQueueFull Exhausted:
        "dispatches of {0} bytes wait in the cluster, and {1} is the limit",
        "wait until some jobs finish, or cancel them: `palyra job ls`",
        displayed "unfinished jobs take {0} bytes in the cluster; the limit is {1}";
    614 DeviceQueueFull Exhausted:
        "for node {0} {1} dispatches wait while {2} are with it, and its limit is {3}",
        "retry when some have finished (`palyra job ls --device {0}`), cancel some, or raise `queue_limit` in \
         node.toml",
        displayed "the queue of node {0} is full: {1} jobs are waiting and {2} are assigned; the queue limit is {3}";
    615 CapabilityQueueFull Exhausted:
        "for capability {0} of node {1} {2} dispatches wait while {3} are with it, and its limit is {4}",
        "retry when some have finished (`palyra job ls --device {1}`), cancel some, or raise its `queue_limit` on the \
         node",
        displayed "the queue of capability {0} on node {1} is full: {2} jobs are waiting and {3} are assigned; the \
         queue limit is {4}";
    616 AttemptStale Conflict:
        "the result of dispatch {0} is of attempt {1}, and attempt {2} is under way",
        "discard the result",
        displayed "the result of job {0} is from attempt {1}, but the current attempt is {2}";
    617 DeviceBytesFull Exhausted:
        "for node {0} dispatches of {1} bytes have not ended, and its limit is {2}",
        "retry when some have finished (`palyra job ls --device {0}`), or cancel some",
        displayed "unfinished jobs for node {0} take {1} bytes; the limit is {2}";
    1090 NodeCordoned Precondition:
        "node {0} takes no new jobs: {1} cordoned it at {2@}",
        "see why with `palyra node describe {0}`; `palyra node uncordon {0}` lifts it";
}
