package tollkeeper;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Duration;
import java.util.ArrayList;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;

/**
 * The encoders for requests. No I/O.
 *
 * <p>Values that the server would treat as protocol errors are rejected here, because 16 protocol
 * errors close the connection that all calls share.
 */
final class Requests {
  /** The fields that differ between the attempts of one call. The flags select which are sent. */
  record Envelope(int flags, long deadlineNanos, long session, long sequence) {
    static final Envelope EMPTY = new Envelope(0, 0, 0, 0);

    private void write(FieldWriter out) {
      if ((flags & Protocol.DEADLINE) != 0) {
        out.u64(Math.max(deadlineNanos, 0));
      }
      if ((flags & Protocol.REQUEST_ID) != 0) {
        out.u64(session).u64(sequence);
      }
    }
  }

  /** A request that must be encoded again for each attempt, because the handle may change. */
  interface Encoder {
    Frame encode(Handle handle, Envelope envelope);
  }

  private Requests() {}

  static Frame hello(String client, String token) {
    FieldWriter out = new FieldWriter().raw("TOLL".getBytes(UTF_8)).u16(1).u16(1).name(client);
    out.u8(token.isEmpty() ? 0 : 1).bytes(token.getBytes(UTF_8));
    return out.frame(Protocol.HELLO, Protocol.RETRIES);
  }

  static Frame ping() {
    return new FieldWriter().u16(0).frame(Protocol.PING, 0);
  }

  static Frame session() {
    return new FieldWriter().frame(Protocol.SESSION, 0);
  }

  static Frame prepare(String api) {
    String[] names = api.split("/", 2);
    FieldWriter out = new FieldWriter().name(names[0]).name(names.length > 1 ? names[1] : "");
    return out.frame(Protocol.PREPARE, 0);
  }

  /** Encodes a CHECK, PEEK, REPORT or USAGE. */
  static Encoder check(int op, int flags, Values values, Map<String, Long> costs) {
    return (handle, envelope) -> {
      FieldWriter out = new FieldWriter();
      return out.frame(op, flags | writeCheck(out, handle, envelope, values, costs));
    };
  }

  /** Encodes a further attempt of a CHECK that has waited for a permit. */
  static Encoder resume(Encoder check, long ticket) {
    return (handle, envelope) -> {
      Frame plain = check.encode(handle, envelope);
      FieldWriter out = new FieldWriter().raw(plain.body()).u64(ticket);
      return out.frame(plain.op(), plain.flags() | Protocol.RESUMED);
    };
  }

  static Frame waitForPermit(long ticket, long timeoutNanos) {
    return new FieldWriter().u64(ticket).u64(timeoutNanos).frame(Protocol.WAIT, 0);
  }

  static Encoder reserve(int flags, Request request, ReserveOptions options) {
    return (handle, envelope) -> {
      List<String> meters = options.atLeast().isEmpty() ? List.of() : handle.meters();
      FieldWriter out = new FieldWriter().u64(lease(options.lease())).u8(meters.size());
      for (String meter : meters) {
        out.u64(minimum(meter, options, request.costs()));
      }
      Values values = new Values(request.attributes());
      int more = writeCheck(out, handle, envelope, values, request.costs());
      return out.frame(Protocol.RESERVE, flags | more);
    };
  }

  static Encoder checkInline(int flags, Bucket bucket, String key, long cost) {
    return (handle, envelope) -> {
      byte[] encodedKey = key.getBytes(UTF_8);
      if (encodedKey.length > Protocol.INLINE_KEY_BYTES_MAX) {
        throw TollkeeperException.invalid(
            "a key may have "
                + Protocol.INLINE_KEY_BYTES_MAX
                + " bytes, but has "
                + encodedKey.length);
      }
      FieldWriter out = new FieldWriter().u8(1);
      envelope.write(out);
      out.u64(amount("the bucket", cost)).u64(bucket.refill()).u64(bucket.period().toNanos());
      out.u64(bucket.burst()).u8(1).u8(0).bytes(encodedKey);
      return out.frame(Protocol.CHECK_INLINE, flags | envelope.flags());
    };
  }

  /** Encodes a SET. A null limit selects all applicable limits. */
  static Encoder set(Values values, long used, String limit) {
    return (handle, envelope) -> {
      FieldWriter out = new FieldWriter();
      List<byte[]> encoded = writeHandle(out, handle, values);
      envelope.write(out.u64(used).u16(limitIndex(handle, limit)));
      return out.frame(Protocol.SET, envelope.flags() | writeValues(out, encoded));
    };
  }

  static Encoder adjust(Values values, Adjustment adjustment) {
    return (handle, envelope) -> {
      FieldWriter out = new FieldWriter();
      List<byte[]> encoded = writeHandle(out, handle, values);
      envelope.write(out.u64(adjustment.units).u16(limitIndex(handle, adjustment.limit)));
      int flags = envelope.flags() | (adjustment.only ? Protocol.ONLY : 0);
      if (adjustment.chargedClusterNanos != 0) {
        flags |= Protocol.CHARGED_AT;
        out.u64(adjustment.chargedClusterNanos);
      }
      flags |= writeValues(out, encoded);
      if (adjustment.chargedWallNanos != 0 || adjustment.hasRequestId()) {
        flags |= Protocol.TRAILER;
        byte[] id = adjustment.requestId.getBytes(UTF_8);
        out.u64(adjustment.chargedWallNanos).bytes(id).u32(Long.BYTES + Short.BYTES + id.length);
      }
      return out.frame(Protocol.ADJUST, flags);
    };
  }

  static Frame release(String permit) {
    return startWithId(permit).frame(Protocol.RELEASE, 0);
  }

  static Frame renew(String permit) {
    return startWithId(permit).u64(0).frame(Protocol.RENEW, 0);
  }

  static Frame prolong(
      String reservation, List<String> meters, Map<String, Long> totals, ReserveOptions options) {
    FieldWriter out = startWithId(reservation).u64(lease(options.lease())).u8(meters.size());
    for (String meter : meters) {
      out.u64(cost(meter, totals)).u64(minimum(meter, options, totals)).name(meter);
    }
    return out.frame(Protocol.PROLONG, 0);
  }

  static Frame settle(String reservation, List<String> meters, Map<String, Long> costs) {
    FieldWriter out = startWithId(reservation).u8(meters.size());
    for (String meter : meters) {
      out.u64(cost(meter, costs)).name(meter);
    }
    return out.frame(Protocol.SETTLE, 0);
  }

  static Frame cancel(String reservation) {
    return startWithId(reservation).frame(Protocol.CANCEL, 0);
  }

  private static FieldWriter startWithId(String id) {
    return new FieldWriter().raw(HexFormat.of().parseHex(id));
  }

  /** Writes the body of a CHECK, and returns the flags that describe the body. */
  private static int writeCheck(
      FieldWriter out, Handle handle, Envelope envelope, Values values, Map<String, Long> costs) {
    List<byte[]> encoded = writeHandle(out, handle, values);
    List<String> meters = costs.isEmpty() ? List.of() : handle.meters();
    envelope.write(out.u8(meters.size()));
    for (String meter : meters) {
      out.u64(cost(meter, costs));
    }
    return envelope.flags() | writeValues(out, encoded);
  }

  /** Writes the handle, the presence bits and the layout, and returns the values to send. */
  private static List<byte[]> writeHandle(FieldWriter out, Handle handle, Values values) {
    List<byte[]> encoded = new ArrayList<>();
    int presence = 0;
    for (int slot = 0; slot < handle.slots().size(); slot++) {
      byte[] value = values.encode(handle.slots().get(slot));
      if (value != null) {
        presence |= 1 << slot;
        encoded.add(value);
      }
    }
    out.u32(handle.number()).u32(presence).u64(handle.layout());
    return encoded;
  }

  /** Writes the values, and returns the flag that their lengths require. */
  private static int writeValues(FieldWriter out, List<byte[]> values) {
    int flags = 0;
    for (byte[] value : values) {
      out.bytes(value);
      flags |= value.length > Protocol.VALUE_BYTES_MAX ? Protocol.LONG_VALUES : 0;
    }
    return flags;
  }

  private static long cost(String meter, Map<String, Long> costs) {
    return amount(meter, costs.getOrDefault(meter, meter.equals("requests") ? 1L : 0L));
  }

  private static long minimum(String meter, ReserveOptions options, Map<String, Long> costs) {
    return cost(meter, options.atLeast().containsKey(meter) ? options.atLeast() : costs);
  }

  private static long amount(String meter, long amount) {
    if (amount < 0 || amount > Protocol.COST_MAX) {
      throw TollkeeperException.invalid(
          "the cost on " + meter + " must be between 0 and 2^53, but is " + amount);
    }
    return amount;
  }

  private static long lease(Duration lease) {
    boolean fits =
        lease.compareTo(Protocol.DURATION_MIN) >= 0 && lease.compareTo(Protocol.LEASE_MAX) <= 0;
    if (!fits && !lease.isZero()) {
      throw TollkeeperException.invalid("a lease must be between 1 ms and 12 h, but is " + lease);
    }
    return lease.toNanos();
  }

  /** Finds a limit by name. The window's name is optional if the limit has only one window. */
  private static int limitIndex(Handle handle, String limit) {
    if (limit == null) {
      return Protocol.NO_LIMIT;
    }
    List<String> matches =
        handle.limits().stream().filter(name -> (name + ".").startsWith(limit + ".")).toList();
    if (matches.size() != 1) {
      throw TollkeeperException.invalid(
          "the limit must be one of " + handle.limits() + ", but is \"" + limit + "\"");
    }
    return handle.limits().indexOf(matches.getFirst());
  }
}
