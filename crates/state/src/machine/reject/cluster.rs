//! Refusals about the cluster and its replicas.

use super::refusals;

refusals! {
    101 NoCluster Precondition:
        "this state holds no cluster yet",
        "run `palyra cluster init --data-dir DIR` and start the first replica",
        displayed "this replica does not belong to a cluster yet";
    102 ClusterExists Conflict:
        "the cluster {0} exists already",
        "start the replica without `genesis.pb`, or use an empty data directory";
    103 NoSuchReplica NotFound:
        "there is no replica {0}",
        "run `palyra cluster status` to see the replicas";
    104 ReplicaRemoved Precondition:
        "replica {0} was removed for good",
        "create a token with `palyra cluster join-token --name <name>` and join with an empty data directory",
        displayed "replica {0} was permanently removed";
    105 ReplicaNameTaken Conflict:
        "a replica named {0} exists already (id {1})",
        "join under another name, then remove the old replica: `palyra cluster remove-replica {0}`";
    106 NoSuchJoinToken NotFound:
        "there is no join token {0}",
        "create one with `palyra cluster join-token --name <name>`";
    107 JoinTokenUsed Conflict:
        "join token {0} was used already, by replica {1}",
        "create another with `palyra cluster join-token --name <name>`";
    108 JoinTokenExpired Expired:
        "join token {0} expired at {1@}",
        "create another with `palyra cluster join-token --name <name>`";
    109 JoinTokenName Invalid:
        "join token {0} is for a replica named {1}, not {2}",
        "run `palyrad join --name {1}`, or create a token for {2}";
    110 ReplicaStatusChange Precondition:
        "replica {0} is {1} and cannot become {2}",
        "run `palyra cluster status` to see its status";
    111 LastVoter Precondition:
        "replica {0} is the only voter",
        "join another replica first, and wait until `palyra cluster status` shows it as voter";
    112 FeatureLevel Precondition:
        "the feature level is {0}, and cannot become {1}",
        "update every replica first; run `palyra cluster status`";
    113 TooManyReplicas Exhausted:
        "the limit of {0} replicas is reached",
        "remove one first: `palyra cluster remove-replica <name>`";
    114 TooManyJoinTokens Exhausted:
        "{0} join tokens are open",
        "use one of them, or wait until one expires",
        displayed "the limit of {0} unused join tokens is reached";
    115 FeatureMissing Precondition:
        "{0} needs the feature level {1}, and the cluster has {2}",
        "update every replica; the level rises automatically once all of them support it";
    116 JoinTokenRevoked Denied:
        "join token {0} was revoked at {1@}",
        "create another with `palyra cluster join-token --name <name>`";
    117 ClusterHeld Precondition:
        "the cluster is held after a restore, and admits only the admin {0}",
        "that admin repeats the revocations since the backup, and runs `palyra cluster open`";
    118 ReplacementUnderWay Precondition:
        "a spare is taking over the vote of {0}",
        "repeat the command in a few seconds; `palyra cluster status` shows the voters";
    119 DrillUnderWay Conflict:
        "another drill lasts until {0@}",
        "wait until it is over; `palyra cluster status` shows it";
    120 DrillWithoutMajority Precondition:
        "the drill would leave {0} of {1} voters, which is no majority",
        "choose fewer replicas, or repair the others first: `palyra cluster status`";
}
