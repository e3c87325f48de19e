package tollkeeper;

import java.time.Duration;

/** A permit or a reservation, which the server ends when its lease expires. */
abstract class LeasedResource {
  final Cluster cluster;
  final Responses.Lease lease;

  LeasedResource(Cluster cluster, Responses.Lease lease) {
    this.cluster = cluster;
    this.lease = lease;
  }

  /** Returns the id, as 32 hex digits. */
  public String id() {
    return lease.id();
  }

  /** Returns the duration of the lease, measured from the decision. */
  public Duration lease() {
    return lease.duration();
  }
}
