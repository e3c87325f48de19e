package tollkeeper.servlet;

import jakarta.servlet.http.HttpServletResponse;
import java.util.List;
import java.util.Set;
import java.util.TreeSet;
import tollkeeper.Admission;
import tollkeeper.Reply;

/**
 * The response that the application writes to. The policy's headers are set in advance, and the
 * application's own values replace them.
 */
final class LimitedResponse extends ReportingResponse {
  private final Admission admission;

  /** The names of the headers that still have the policy's values. */
  private final Set<String> policyHeaders = new TreeSet<>(String.CASE_INSENSITIVE_ORDER);

  LimitedResponse(HttpServletResponse response, Admission admission, boolean defersErrors) {
    super(response, List.of(admission), defersErrors);
    this.admission = admission;
    addPolicyHeaders();
  }

  @Override
  public void setHeader(String name, String value) {
    if (name != null) {
      policyHeaders.remove(name);
    }
    super.setHeader(name, value);
  }

  @Override
  public void addHeader(String name, String value) {
    if (name != null && value != null && policyHeaders.remove(name)) {
      super.setHeader(name, value);
    } else {
      super.addHeader(name, value);
    }
  }

  @Override
  public void reset() {
    super.reset();
    policyHeaders.clear();
    addPolicyHeaders();
  }

  private void addPolicyHeaders() {
    for (Reply.Header header : admission.headers()) {
      if (policyHeaders.contains(header.name()) || !containsHeader(header.name())) {
        policyHeaders.add(header.name());
        super.addHeader(header.name(), header.value());
      }
    }
  }
}
