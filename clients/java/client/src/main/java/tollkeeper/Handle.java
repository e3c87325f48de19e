package tollkeeper;

import java.util.List;

/** The response to PREPARE, which is the client's cached view of an API's policy. */
record Handle(
    int number,
    long layout,
    long policyVersion,
    boolean failsOpen,
    boolean countsReports,
    int deniedStatus,
    List<String> slots,
    List<String> meters,
    List<String> limits,
    List<String> headers,
    List<Reply.Header> staticHeaders) {

  /** The handle for decoding the response to an inline check, which has one limit. */
  static final Handle INLINE =
      new Handle(
          0,
          0,
          0,
          true,
          false,
          429,
          List.of(),
          List.of(),
          List.of(Bucket.LIMIT),
          List.of(),
          List.of());
}
