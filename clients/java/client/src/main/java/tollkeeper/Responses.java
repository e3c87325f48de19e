package tollkeeper;

import static java.nio.charset.StandardCharsets.UTF_8;
import static tollkeeper.FieldReader.require;

import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.function.Supplier;
import java.util.stream.Stream;

/** The decoders for responses. No I/O. */
final class Responses {
  private static final long LOCAL_POSITION = 0xFFFF_FFFEL;
  private static final long MEMORY_POSITION = 0xFFFF_FFFFL;
  private static final long NO_BODY = 0xFFFF_FFFFL;
  private static final int RETRY_NEVER = 2;
  private static final int IN_FLIGHT_CODE = 5;

  /** The response to HELLO. All servers with the same instance share their counters. */
  record Greeting(long nodeId, String instance, boolean offersLocalFallback, int inFlightMax) {}

  /** The response to SESSION. */
  record SessionGrant(long number, int window, Duration idle) {}

  /** The decision summary, which starts each response to a check. */
  record Summary(
      int flags,
      boolean allowed,
      boolean never,
      String binding,
      long position,
      long policyVersion,
      long logIndex,
      long clusterNanos,
      Duration retry) {
    boolean has(int flag) {
      return (flags & flag) != 0;
    }

    boolean isLocal() {
      return position == LOCAL_POSITION;
    }

    boolean isFromQuotaShare() {
      return position == MEMORY_POSITION;
    }
  }

  /** A permit or a reservation. Only a reservation has granted amounts. */
  record Lease(String id, Duration duration, Map<String, Long> granted) {}

  /** The response to a check, a peek or a reservation. The lease may be null. */
  record Verdict(
      Summary summary,
      Map<String, LimitState> limits,
      Reply reply,
      Lease lease,
      String account,
      String tier) {}

  private Responses() {}

  /** Returns the frame if it is a successful response to the op, and otherwise throws its error. */
  static Frame expect(int op, Frame frame) {
    if (frame.op() != (op | Protocol.RESPONSE)) {
      throw error(frame);
    }
    return frame;
  }

  static TollkeeperException error(Frame frame) {
    require(frame.op() == Protocol.ERROR);
    FieldReader in = new FieldReader(frame);
    int code = in.u16();
    String message = String.format("%s (error 0x%04X)", in.skip(14).text(), code);
    in.skip(in.u32());
    return new TollkeeperException(ErrorCodes.kind(code), code, message, null);
  }

  /** Returns the code of an ERROR, or 0 for any other frame. */
  static int errorCode(Frame frame) {
    return frame.op() == Protocol.ERROR ? new FieldReader(frame).u16() : 0;
  }

  /** Returns the leader's node id from a NOT_LEADER error. */
  static long leader(Frame frame) {
    FieldReader in = new FieldReader(frame).skip(16);
    return in.skip(in.u16()).skip(4).u64();
  }

  static Greeting greeting(Frame frame) {
    FieldReader in = new FieldReader(frame);
    require(in.u16() == 1);
    final boolean offersLocalFallback = (in.skip(6).u64() & 1) != 0;
    final String instance = in.id();
    final long nodeId = in.u64();
    in.name();
    in.name();
    int inFlightMax = Protocol.IN_FLIGHT_MAX;
    for (int left = in.u16(); left > 0; left--) {
      int code = in.u16();
      long maximum = in.amount();
      if (code == IN_FLIGHT_CODE) {
        inFlightMax = Math.clamp(maximum, 1, Protocol.IN_FLIGHT_MAX);
      }
    }
    return new Greeting(nodeId, instance, offersLocalFallback, inFlightMax);
  }

  static Handle handle(Frame frame) {
    FieldReader in = new FieldReader(frame);
    final int number = (int) in.u32();
    final boolean failsOpen = in.allows();
    final boolean countsReports = in.u8() != 0;
    final int deniedStatus = in.httpStatus();
    final long layout = in.u64();
    final long policyVersion = in.u64();
    in.name();
    in.name();
    List<String> slots = list(in.u8(), () -> in.skip(2).name());
    List<String> meters = list(in.u8(), in::name);
    List<String> limits = list(in.u16(), () -> qualify(in.skip(10).name(), in.name()));
    List<String> headers = list(in.u8(), in::name);
    List<Reply.Header> statics = list(in.u8(), () -> new Reply.Header(in.name(), in.headerValue()));
    require(slots.size() <= Protocol.SLOTS_MAX && meters.size() <= Protocol.METERS_MAX);
    require(headers.size() <= Protocol.HEADERS_MAX);
    return new Handle(
        number,
        layout,
        policyVersion,
        failsOpen,
        countsReports,
        deniedStatus,
        slots,
        meters,
        limits,
        headers,
        statics);
  }

  static SessionGrant session(Frame frame) {
    FieldReader in = new FieldReader(frame);
    long number = in.u64();
    int window = (int) Math.min(in.u32(), Protocol.SESSION_WINDOW_MAX);
    require(window > 0);
    return new SessionGrant(number, window, in.skip(4).duration());
  }

  static Verdict verdict(Frame frame, Handle handle) {
    FieldReader in = new FieldReader(frame);
    Summary summary = summary(in, frame.flags(), handle);
    Map<String, LimitState> limits = summary.has(Protocol.NUMBERS) ? limits(in, handle) : Map.of();
    Reply reply =
        summary.has(Protocol.RENDERED)
            ? reply(in, handle)
            : new Reply(summary.allowed() ? 200 : handle.deniedStatus(), List.of(), new byte[0]);
    require(!summary.has(Protocol.WAITING) || !summary.allowed());
    Lease lease = null;
    if (summary.has(Protocol.PERMIT)) {
      require(!summary.has(Protocol.RESERVATION));
      lease = new Lease(in.id(), in.duration(), Map.of());
    } else if (summary.has(Protocol.RESERVATION)) {
      lease = new Lease(in.id(), in.duration(), granted(in, handle.meters()));
    }
    String account = summary.has(Protocol.SUBJECT) ? in.text() : "";
    String tier = summary.has(Protocol.SUBJECT) ? in.text() : "";
    return new Verdict(summary, limits, reply, lease, account, tier);
  }

  /** Returns the ticket at the end of a provisional denial. */
  static long ticket(Frame frame) {
    require(frame.body().length >= Long.BYTES);
    return new FieldReader(frame).skip(frame.body().length - Long.BYTES).u64();
  }

  /** Returns whether the response to WAIT asks for the check's next attempt. */
  static boolean isReady(Frame frame) {
    return new FieldReader(frame).u8() != 0;
  }

  /** Returns the number of counters in the response to REPORT, SET or ADJUST. */
  static int counters(Frame frame) {
    FieldReader in = new FieldReader(frame);
    int counters = (int) in.u32();
    in.skip(28);
    return counters;
  }

  /** Returns the units in the response to RELEASE, or the nanoseconds in that to RENEW. */
  static long permitAmount(Frame frame) {
    FieldReader in = new FieldReader(frame);
    long amount = in.amount();
    in.skip(32);
    return amount;
  }

  /** Decodes the response to PROLONG, SETTLE or CANCEL, given the meters that a PROLONG named. */
  static Receipt receipt(Frame frame, List<String> meters) {
    FieldReader in = new FieldReader(frame);
    int code = in.u8();
    require(code >= 1 && code <= Receipt.State.values().length);
    Receipt.State state = Receipt.State.values()[code - 1];
    boolean isOpen = state == Receipt.State.OPEN || state == Receipt.State.DENIED;
    return new Receipt(state, in.skip(31).duration(), granted(in, isOpen ? meters : List.of()));
  }

  static String usage(Frame frame) {
    FieldReader in = new FieldReader(frame);
    return new String(in.raw(in.u32()), UTF_8);
  }

  private static Summary summary(FieldReader in, int flags, Handle handle) {
    boolean allowed = in.allows();
    boolean never = in.u8() == RETRY_NEVER;
    int index = in.u16();
    String binding = index == Protocol.NO_LIMIT ? null : limitName(handle, index);
    return new Summary(
        flags, allowed, never, binding, in.u32(), in.u64(), in.u64(), in.u64(), in.duration());
  }

  private static Map<String, LimitState> limits(FieldReader in, Handle handle) {
    Map<String, LimitState> limits = new LinkedHashMap<>();
    for (int left = in.skip(8).u16(); left > 0; left--) {
      String name = limitName(handle, in.u16());
      limits.put(
          name, new LimitState(in.allows(), in.skip(5).amount(), in.amount(), in.duration()));
      in.skip(16);
    }
    return Collections.unmodifiableMap(limits);
  }

  private static Reply reply(FieldReader in, Handle handle) {
    final int status = in.httpStatus();
    long presence = in.u64();
    require(Long.SIZE - Long.numberOfLeadingZeros(presence) <= handle.headers().size());
    List<Reply.Header> headers = new ArrayList<>();
    for (int i = 0; i < handle.headers().size(); i++) {
      if ((presence >>> i & 1) != 0) {
        headers.add(new Reply.Header(handle.headers().get(i), in.headerValue()));
      }
    }
    String contentType = in.headerValue();
    if (!contentType.isEmpty()) {
      headers.add(new Reply.Header(Reply.CONTENT_TYPE, contentType));
    }
    long length = in.u32();
    return new Reply(status, headers, in.raw(length == NO_BODY ? 0 : length));
  }

  private static Map<String, Long> granted(FieldReader in, List<String> meters) {
    require(in.u8() == meters.size());
    Map<String, Long> granted = new LinkedHashMap<>();
    for (String meter : meters) {
      granted.put(meter, in.amount());
    }
    return Collections.unmodifiableMap(granted);
  }

  private static String limitName(Handle handle, int index) {
    require(index < handle.limits().size());
    return handle.limits().get(index);
  }

  private static String qualify(String limit, String window) {
    return window.isEmpty() ? limit : limit + "." + window;
  }

  private static <T> List<T> list(int count, Supplier<T> next) {
    return Stream.generate(next).limit(count).toList();
  }
}
